//! The command and its recipes on a real API server of Kubernetes.

use tenure_support::servers::kubernetes::Server;

use crate::harness::{output_of, tenure_on};

const RECIPES: &str = concat!(
    include_str!("../../../docs/scheduled-jobs.md"),
    include_str!("../../../docs/recipes.md")
);

#[test]
#[ignore = "starts an API server: `cargo xtask verify stores`"]
fn printed_role_gives_the_recipes_and_doctor_all_that_they_need_on_kubernetes() {
    let namespace = Server::start(&[]).namespace("get");
    let run = |arguments: &[&str]| output_of(&mut tenure_on(&namespace.url(), arguments));
    let (status, out, _) = run(&["doctor"]);
    assert_eq!(status, 1, "{out}");
    assert!(
        out.contains("may not create, update, delete, list, watch"),
        "{out}"
    );

    let apply = |objects: &str| {
        let arguments = ["create", "--validate=strict", "-n", &namespace.name, "-f-"];
        let output = namespace.server.try_kubectl(&arguments, objects);
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{objects}: {output:?}"
        );
    };
    apply(&run(&["schema"]).1);
    let token = namespace.kubectl(&["create", "token", "tenure"]);
    std::fs::write(namespace.token_file(), token.trim()).unwrap();
    tenure_support::wait_until("the rights have taken effect", || {
        let (status, out, _) = run(&["doctor"]);
        status == 0 && out.contains("has all that it needs") && !out.contains("warn")
    });

    let blocks = RECIPES
        .split("```")
        .filter_map(|block| block.strip_prefix("yaml\n"));
    let mut kinds = Vec::new();
    for manifest in blocks {
        apply(manifest);
        assert!(
            manifest.contains("serviceAccountName: tenure\n"),
            "{manifest}"
        );
        let value = |name| manifest.split_once(name).unwrap().1.lines().next().unwrap();
        let words: Vec<String> = serde_json::from_str(value("  command: ")).unwrap();
        let mut words = Vec::from_iter(words[1..].iter().map(String::as_str));
        *words.last_mut().unwrap() = "pwd";
        let (status, out, err) = run(&words);
        assert!(status == 0 && out.starts_with('/'), "{words:?}: {err}");
        kinds.push(value("\nkind: "));
    }
    assert_eq!(kinds, ["CronJob", "Deployment"]);
}
