//! Kubeconfigs and rights.

use std::fs;

use tenure_support::clients::{ENDLESS, hold, is_refused};
use tenure_support::servers::kubernetes::Server;
use tenure_support::wait_until;
use tenure_support::{Authority, Cut, Proxy};

use crate::{connect, leases, namespace, queued, try_connect};

#[test]
fn mistakes_fail_at_once_and_name_their_cause() {
    let namespace = namespace();
    let (server, name) = (&namespace.server, &namespace.name);
    let good = fs::read_to_string(namespace.kubeconfig(server.address())).unwrap();
    Authority::new()
        .unwrap()
        .write(server.folder(), "other.crt")
        .unwrap();
    let (path, login) = (
        server.folder().join("mistaken"),
        format!("tokenFile: {name}.token"),
    );
    let plugin = "exec: {apiVersion: client.authentication.k8s.io/v1, command: /no/plugin}";
    for (text, url, advice) in [
        (
            good.replace(&login, "token: hunter2"),
            "?",
            "check the token",
        ),
        (
            good.replace(&login, "token: hunter2, {"),
            "?",
            "cannot be parsed",
        ),
        (good.replace(&login, "tokenFile: missing"), "?", "missing"),
        (good.replace(&login, plugin), "?", "/no/plugin"),
        (
            good.replace("ca.crt", "other.crt"),
            "?",
            "check the certificates",
        ),
        (
            good.replace("current-context: test", ""),
            "?",
            "?context=NAME",
        ),
        (good.clone(), "?context=prod&", "no context \"prod\""),
        (good.clone(), "default?", "tenure schema"),
        (
            good.replace(&login, "token: administrator"),
            "nowhere?",
            "create the namespace",
        ),
    ] {
        fs::write(&path, text).unwrap();
        let locks = try_connect(&format!("kubernetes://{url}kubeconfig={}", path.display()));
        let error = locks.and_then(|locks| locks.acquire("job")).unwrap_err();
        let text = error.to_string();
        assert!(
            !error.is_retryable() && text.contains(advice) && !text.contains("hunter2"),
            "{text}"
        );
    }
    let error = try_connect("kubernetes://a?kubeconfig=/no/such/file").unwrap_err();
    assert!(error.to_string().contains("/no/such/file"), "{error}");
}

#[test]
fn another_current_context_does_not_move_the_locks_of_a_running_client() {
    let (first, second) = (namespace(), namespace());
    let proxy = Proxy::start(first.server.address()).unwrap();
    let path = first.kubeconfig(proxy.addr());
    let locks = connect(&format!("kubernetes://?kubeconfig={}", path.display()));
    let before = hold(&locks, "before");
    fs::copy(second.kubeconfig(proxy.addr()), path).unwrap();
    proxy.cut(Cut::Reset);
    proxy.refuse(true);
    assert!(before.renew_now().is_err());
    proxy.refuse(false);
    wait_until("the client is back", || before.renew_now().is_ok());
    let _after = hold(&locks, "after");
    assert_eq!(leases(&first), ["after", "before"]);
}

#[test]
fn locks_work_without_the_rights_to_delete_list_and_watch() {
    let namespace = Server::shared().namespace("get, create, update");
    let (one, two) = (connect(&namespace.url()), connect(&namespace.url()));
    let lock = hold(&one, "job");
    let waiter = queued(&one, "job", two.lock("job").lease(ENDLESS));
    lock.release().unwrap();
    let lock = waiter.lock();
    assert!(is_refused(&one, "job"));
    lock.release().unwrap();
    assert_eq!(leases(&namespace), ["job"]);
    assert_eq!(namespace.field("job", ".spec.holderIdentity"), "");
    assert!(!one.list("").unwrap_err().is_retryable());
}

#[test]
fn used_up_quota_is_named_and_ends_no_lock() {
    let namespace = namespace();
    let locks = connect(&namespace.url());
    let lock = hold(&locks, "job");
    namespace.kubectl(&[
        "create",
        "quota",
        "few",
        "--hard=count/leases.coordination.k8s.io=1",
    ]);
    // No controller is running that would count the Leases.
    let one = r#"{"count/leases.coordination.k8s.io": "1"}"#;
    let status = format!(r#"-p={{"status": {{"hard": {one}, "used": {one}}}}}"#);
    namespace.kubectl(&["patch", "quota", "few", "--subresource=status", &status]);
    let is_full = |error: tenure_blocking::Error| {
        error.is_retryable() && error.to_string().contains("quota is used up")
    };
    let mut names = (0..).map(|number| format!("other-{number}"));
    wait_until("the quota is enforced", || {
        locks.try_acquire(names.next().unwrap()).is_err_and(is_full)
    });
    lock.renew_now().unwrap();
    lock.release().unwrap();
}

#[test]
fn release_of_a_changed_lease_is_repeated_at_once() {
    // Without the right to watch, the client does not know of the change.
    let namespace = Server::shared().namespace("get, create, update, delete");
    let locks = connect(&namespace.url());
    let lock = hold(&locks, "job");
    namespace.kubectl(&["label", "lease", "job", "team=billing"]);
    assert!(lock.release().unwrap().confirmed);
    assert_eq!(leases(&namespace), [""; 0]);
}

#[test]
fn login_plugin_is_not_needed_to_reconnect_and_its_output_stays_secret() {
    let namespace = namespace();
    let proxy = Proxy::start(namespace.server.address()).unwrap();
    let path = namespace.kubeconfig(proxy.addr());
    let (script, token) = (
        path.with_extension("sh"),
        fs::read_to_string(namespace.token_file()).unwrap(),
    );
    let plugin = format!(
        "exec: {{apiVersion: client.authentication.k8s.io/v1, command: /bin/sh, args: [{script:?}]}}"
    );
    let text = fs::read_to_string(&path).unwrap();
    fs::write(
        &path,
        text.replace(&format!("tokenFile: {}.token", namespace.name), &plugin),
    )
    .unwrap();
    let (url, print) = (
        format!("kubernetes://?kubeconfig={}", path.display()),
        format!(r#"echo '{{"kind": "ExecCredential", "status": {{"token": "{token}"}}}}'"#),
    );
    fs::write(&script, &print).unwrap();
    let lock = hold(&connect(&url), "job");

    for (text, advice) in [
        (
            format!("{print}; echo no network >&2; exit 1"),
            "no network",
        ),
        (
            format!("echo '[Hello'; {print}"),
            "its output cannot be used",
        ),
    ] {
        fs::write(&script, text).unwrap();
        let text = try_connect(&url).unwrap_err().to_string();
        assert!(
            text.contains(advice) && !text.contains(&token[..8]),
            "{text}"
        );
    }
    proxy.refuse(true);
    proxy.cut(Cut::Reset);
    assert!(lock.renew_now().is_err());
    proxy.refuse(false);
    wait_until("the client is back", || lock.renew_now().is_ok());
}

#[test]
fn token_file_may_end_with_a_line_break() {
    let namespace = namespace();
    let token = fs::read_to_string(namespace.token_file()).unwrap();
    fs::write(namespace.token_file(), token + "\r\n").unwrap();
    assert!(hold(&connect(&namespace.url()), "job").is_held());
}

#[test]
fn client_certificate_is_a_login() {
    let namespace = namespace();
    namespace.kubectl(&[
        "create",
        "rolebinding",
        "all",
        "--role=app",
        "--group=system:authenticated",
    ]);
    let path = namespace.kubeconfig(namespace.server.address());
    let token = format!("tokenFile: {}.token", namespace.name);
    let certificate = "client-certificate: client.pem, client-key: client.key";
    fs::write(
        &path,
        fs::read_to_string(&path)
            .unwrap()
            .replace(&token, certificate),
    )
    .unwrap();
    let url = format!("kubernetes://?kubeconfig={}", path.display());
    wait_until("the rights have taken effect", || try_connect(&url).is_ok());
    assert!(hold(&connect(&url), "job").is_held());
}
