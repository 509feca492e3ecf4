//! Kubeconfigs and rights.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::time::Duration;
use std::{fs, thread};

use data_encoding::BASE64;
use tenure_blocking::{Config, Credentials, open_with};
use tenure_support::clients::{ENDLESS, LONG, hold, is_refused};
use tenure_support::servers::kubernetes::Server;
use tenure_support::wait_until;
use tenure_support::{Authority, Cut, Folder, Proxy, Side, assert_in_time, saved_on_windows};

use crate::{
    allow_certificates, connect, leases, namespace, queued, try_connect, url_with_login,
    write_lease,
};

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
        (
            good.replace(&login, r#"token: "hunter2\nb""#),
            "?",
            "line break",
        ),
        (
            good.replace(&login, "tokenFile: /dev/zero"),
            "?",
            "more than 16384 KiB",
        ),
        (
            good.replace("ca.crt", "/dev/zero"),
            "?",
            "more than 16384 KiB",
        ),
        (good.replace("ca.crt", "server.key"), "?", "in PEM format"),
        (
            good.replace(&login, &plugin.replace("/no/plugin", "'yes'")),
            "?",
            "more than 1024 KiB",
        ),
        (
            good.replace(
                &login,
                "client-certificate: client.pem, client-key: server.key",
            ),
            "?",
            "does not belong",
        ),
        (
            good.replace(
                &login,
                "client-certificate: server.pem, client-key: server.key",
            ),
            "?",
            "or the certificate",
        ),
        (good.replace(&login, plugin), "?", "/no/plugin"),
        (good.replace("https://", ""), "?", "it has no scheme"),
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
            "check that the namespace",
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
fn no_token_goes_to_a_server_without_tls() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let folder = Folder::new().unwrap();
    let path = folder.path().join("kubeconfig");
    let config = format!(
        "{{current-context: a, contexts: [{{name: a, context: {{cluster: a, user: a}}}}],
        clusters: [{{name: a, cluster: {{server: 'http://{}'}}}}], users: [{{name: a, user: {{token: hunter2}}}}]}}",
        listener.local_addr().unwrap()
    );
    fs::write(&path, config).unwrap();
    let url = format!("kubernetes://a?kubeconfig={}", path.display());
    let client = thread::spawn(move || try_connect(&url)?.try_acquire("job").map(drop));

    let lines = BufReader::new(listener.accept().unwrap().0)
        .lines()
        .map(Result::unwrap);
    let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
    assert!(
        head.contains("HTTP/1.1") && !head.contains("hunter2"),
        "{head}"
    );
    drop(listener);
    client.join().unwrap().unwrap_err();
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
    let waiter = queued(&one, "job", two.request("job").lease(ENDLESS));
    lock.release().unwrap();
    let lock = waiter.lock();
    assert!(is_refused(&one, "job"));
    lock.release().unwrap();
    assert_eq!(leases(&namespace), ["job"]);
    assert_eq!(namespace.field("job", ".spec.holderIdentity"), "");
    assert!(!one.list("").unwrap_err().is_retryable());
}

#[test]
fn lease_that_obeys_an_admission_policy_is_used() {
    let namespace = namespace();
    let name = &namespace.name;
    crate::write_lease(&namespace, "job", "");
    namespace.kubectl(&["label", "lease", "job", "team=billing"]);
    let head = format!("apiVersion: admissionregistration.k8s.io/v1, metadata: {{name: {name}}}");
    namespace.server.apply(&format!(
        r#"{{{head}, kind: ValidatingAdmissionPolicy, spec: {{
          matchConstraints: {{
            namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {name}}}}},
            resourceRules: [{{apiGroups: ['*'], apiVersions: ['*'], operations: [CREATE, UPDATE], resources: [leases]}}]}},
          validations: [{{expression: "has(object.metadata.labels) && 'team' in object.metadata.labels", message: name a team}}]}}}}"#
    ));
    namespace.server.apply(&format!(
        "{{{head}, kind: ValidatingAdmissionPolicyBinding, spec: {{policyName: {name}, validationActions: [Deny]}}}}"
    ));

    let locks = connect(&namespace.url());
    let mut names = (0..).map(|number| format!("other-{number}"));
    wait_until("the policy is enforced", || {
        let attempt = locks.try_acquire(names.next().unwrap());
        attempt.is_err_and(|error| error.to_string().contains("name a team"))
    });
    let lock = hold(&connect(&namespace.url()), "job");
    lock.renew_now().unwrap();
    assert_in_time!(lock.release().unwrap().confirmed);
    assert_eq!(namespace.field("job", ".metadata.labels.team"), "billing");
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
    assert_in_time!(lock.release().unwrap().confirmed);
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
fn kubeconfig_and_its_files_work_as_windows_saves_them() {
    let namespace = namespace();
    allow_certificates(&namespace);
    let (server, name) = (&namespace.server, &namespace.name);
    let read = |file: &str| fs::read_to_string(server.folder().join(file)).unwrap();
    let (token, certificate) = (
        format!("tokenFile: {name}.token"),
        "client-certificate: client.pem, client-key: client.key",
    );
    let config = fs::read_to_string(namespace.kubeconfig(server.address())).unwrap();

    for (form, login) in (0..4).flat_map(|form| [(form, &*token), (form, certificate)]) {
        let folder = Folder::new().unwrap();
        let save = |file: &str, text: &str| {
            fs::write(folder.path().join(file), &saved_on_windows(text)[form]).unwrap()
        };
        for file in [
            "ca.crt",
            "client.pem",
            "client.key",
            &format!("{name}.token"),
        ] {
            save(file, &(read(file) + "\n"));
        }
        save("config", &config.replace(&token, login));
        let url = format!(
            "kubernetes://?kubeconfig={}/config",
            folder.path().display()
        );
        hold(&connect(&url), "job").release().unwrap();
    }
}

/// The proxy makes 3 pages take longer than the reply timeout.
#[test]
fn each_page_of_a_list_has_its_own_timeout() {
    let namespace = namespace();
    let lease = |number| {
        format!(
            "{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{name: a{number}, namespace: {}}}}}",
            namespace.name
        )
    };
    namespace
        .server
        .apply(&Vec::from_iter((0..401).map(lease)).join("\n---\n"));
    let proxy = Proxy::start(namespace.server.address()).unwrap();
    let path = namespace.kubeconfig(proxy.addr());
    let locks = connect(&format!(
        "kubernetes://?reply_timeout=4s&kubeconfig={}",
        path.display()
    ));
    let _lock = hold(&locks, "z");
    proxy.delay(Side::ToClient, Duration::from_millis(1_500));
    assert_eq!(locks.list("").unwrap().names.len(), 1);
}

#[test]
fn token_file_comes_before_a_token_unless_it_is_missing() {
    let namespace = namespace();
    for login in [
        format!("token: stale, tokenFile: {}.token", namespace.name),
        "token: administrator, tokenFile: missing".into(),
        r#"token: "administrator\n""#.into(),
    ] {
        connect(&url_with_login(&namespace, &login));
    }
}

#[test]
fn client_certificates_of_versions_1_and_3_are_logins() {
    let namespace = namespace();
    allow_certificates(&namespace);
    let (der, key) = namespace.server.authority.client_of_version_1().unwrap();
    let pem = format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        BASE64.encode(&der)
    );
    let [pem, key] = [pem, key].map(|text| BASE64.encode(text.as_bytes()));
    for login in [
        "client-certificate: client.pem, client-key: client.key",
        &format!("client-certificate-data: {pem}, client-key-data: {key}"),
    ] {
        connect(&url_with_login(&namespace, login));
    }
}

#[test]
fn role_for_one_name_is_enough_and_a_refusal_of_another_ends_no_wait() {
    let namespace = Server::shared().namespace("create");
    namespace.allow_only("job", "get,update");
    let (one, two) = (connect(&namespace.url()), connect(&namespace.url()));
    let lock = hold(&one, "job");
    let waiter = queued(&one, "job", two.request("job").lease(ENDLESS).fenced());
    wait_until("the other name is refused", || {
        two.inspect("other").is_err_and(is_denial)
    });
    wait_until("the client is healthy", || two.health().is_ok());
    drop(lock);
    assert!(waiter.lock().is_held());
}

#[test]
fn existing_lease_needs_no_right_to_create() {
    let namespace = Server::shared().namespace("get, update");
    write_lease(&namespace, "job", "");
    let locks = connect(&namespace.url());
    let _lock = hold(&locks, "job");
    assert!(is_refused(&connect(&namespace.url()), "job"));
    assert!(is_denial(
        locks.request("new").wait(LONG).acquire().unwrap_err()
    ));
}

#[test]
fn right_that_is_taken_away_is_no_io_error() {
    let namespace = namespace();
    let locks = connect(&namespace.url());
    namespace.kubectl(&["delete", "rolebinding", "app"]);
    wait_until("the right is missing", || {
        locks.inspect("job").is_err_and(is_denial)
    });
}

#[test]
fn certificate_that_is_no_longer_trusted_is_no_io_error() {
    let namespace = namespace();
    let proxy = Proxy::start(namespace.server.address()).unwrap();
    let locks = connect(&namespace.url_through(proxy.addr()));
    let other = Server::start(&[]);
    proxy.refuse(true);
    proxy.cut(Cut::Reset);
    assert!(locks.try_acquire("job").is_err());
    proxy.redirect(other.address());
    proxy.refuse(false);
    // Like any refusal after a success, this is temporary for five minutes.
    wait_until("the error names the certificate", || {
        let error = locks.try_acquire("job").unwrap_err();
        let text = error.to_string();
        error.is_retryable() && text.contains("check the certificates") && !text.contains("I/O")
    });
}

#[test]
fn provider_replaces_the_login_of_the_kubeconfig_and_a_revoked_token() {
    let namespace = namespace();
    namespace.kubectl(&["create", "secret", "generic", "old"]);
    namespace.renew_token(&["--bound-object-kind=Secret", "--bound-object-name=old"]);
    let (file, url) = (
        namespace.token_file(),
        url_with_login(&namespace, "token: wrong"),
    );
    let config = Config::from_url(&url).unwrap();
    let config = config
        .blocking_credentials(move || Ok(Credentials::token(fs::read_to_string(&file)?.trim())));
    let locks = open_with(&config, tenure_kubernetes::open).unwrap();
    let lock = hold(&locks, "job");
    namespace.kubectl(&["delete", "secret", "old"]);
    wait_until("the token is refused", || locks.inspect("job").is_err());
    namespace.renew_token(&[]);
    wait_until("the new token is used", || locks.inspect("job").is_ok());
    assert_in_time!(lock.release().unwrap().confirmed);
}

fn is_denial(error: tenure_blocking::Error) -> bool {
    let text = error.to_string();
    !error.is_retryable() && text.contains("403") && !text.contains("I/O")
}
