//! Login plugins that take their time.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};
use tenure_support::clients::hold;
use tenure_support::servers::kubernetes::Namespace;
use tenure_support::{Folder, wait_until};

use crate::{allow_certificates, namespace, open, url_with_login};

/// Each run waits for its own answer, or for the end of the test.
const SCRIPT: &str = r#"cd "$HERE" || exit; echo >> runs; run=$(($(wc -l < runs)))
while [ -e runs ] && [ ! -e $run ]; do sleep 0.1; done; cat $run"#;

struct Plugin(Folder);

impl Plugin {
    fn new() -> Plugin {
        Plugin(Folder::new().unwrap())
    }

    fn url(&self, namespace: &Namespace) -> String {
        let plugin = json!({
            "apiVersion": "client.authentication.k8s.io/v1",
            "command": "/bin/sh",
            "args": ["-c", SCRIPT],
            "env": [{"name": "HERE", "value": self.0.path()}],
        });
        url_with_login(namespace, &format!("exec: {plugin}"))
    }

    fn answer(&self, run: u32, status: &Value) {
        let answer = json!({"kind": "ExecCredential", "status": status});
        fs::write(self.file("new"), answer.to_string()).unwrap();
        fs::rename(self.file("new"), self.file(&run.to_string())).unwrap();
    }

    fn runs(&self) -> usize {
        fs::read(self.file("runs")).unwrap_or_default().len()
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }
}

fn token(namespace: &Namespace) -> Value {
    json!({"token": fs::read_to_string(namespace.token_file()).unwrap()})
}

#[test]
fn slow_plugin_is_blamed_runs_once_and_its_late_result_is_used() {
    let (namespace, plugin) = (namespace(), Plugin::new());
    let locks = open(&plugin.url(&namespace)).unwrap();
    let error = locks.ready().unwrap_err();
    let is_blamed = error.to_string().contains("login plugin /bin/sh");
    assert!(error.is_retryable() && is_blamed, "{error}");
    plugin.answer(1, &token(&namespace));
    assert!(hold(&locks, "job").is_held());
    assert_eq!(plugin.runs(), 1);
}

#[test]
fn renewals_go_on_while_the_plugin_replaces_a_token_or_a_certificate() {
    let namespace = namespace();
    allow_certificates(&namespace);
    let client = namespace.server.authority.client().unwrap();
    let certificate =
        json!({"clientCertificateData": client.certificate, "clientKeyData": client.key});
    for (name, mut first) in [("token", token(&namespace)), ("certificate", certificate)] {
        let plugin = Plugin::new();
        // The server accepts them for longer, so no refusal starts the second run.
        let expires_at = Timestamp::now() + Duration::from_secs(4);
        first["expirationTimestamp"] = expires_at.to_string().into();
        plugin.answer(1, &first);
        let locks = open(&plugin.url(&namespace)).unwrap();
        let lock = hold(&locks, name);
        wait_until("the plugin runs again", || plugin.runs() == 2);
        wait_until("the lock is renewed", || lock.renew_now().is_ok());

        // This account has no rights, so the error shows that its token is used.
        namespace.kubectl(&["create", "serviceaccount", name]);
        let second = namespace.kubectl(&["create", "token", name]);
        plugin.answer(2, &json!({"token": second.trim()}));
        let account = format!("{}:{name}", namespace.name);
        wait_until("the new token is used", || {
            (locks.inspect(name)).is_err_and(|error| error.to_string().contains(&account))
        });
        assert_eq!(plugin.runs(), 2);
    }
}

#[test]
fn login_that_is_refused_after_a_success_is_temporary_and_makes_the_client_unhealthy() {
    let (namespace, plugin) = (namespace(), Plugin::new());
    let mut first = token(&namespace);
    first["expirationTimestamp"] = Timestamp::now().to_string().into();
    plugin.answer(1, &first);
    let locks = open(&plugin.url(&namespace)).unwrap();
    wait_until("the login works", || locks.inspect("job").is_ok());
    (2..200).for_each(|run| plugin.answer(run, &json!({"token": "revoked"})));
    wait_until("the login is refused", || {
        locks
            .inspect("job")
            .is_err_and(|it| it.to_string().contains("401"))
    });
    let error = locks.try_acquire("job").unwrap_err();
    let text = error.to_string();
    assert!(
        error.is_retryable() && text.contains("401") && !text.contains("I/O"),
        "{text}"
    );
    assert!(locks.health().is_err());
}
