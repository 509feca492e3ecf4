//! Runs the login plugin of a kubeconfig.
//!
//! `kube` would run it twice for each client, and again in the middle of a request.

use std::io::{self, Read};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use data_encoding::BASE64;
use jiff::Timestamp;
use kube_client::config::{AuthInfo, ExecConfig};
use serde_json::{Value, json};
use tenure_client::engine::StoreError;
use tenure_client::internal::{InputLimits, decode_text};
use tokio::time::{sleep, timeout};

use crate::{error, threads};

/// Past these, a plugin is killed, so that it can run again.
const LIMITS: InputLimits = InputLimits {
    kib: 1024,
    time: Duration::from_mins(2),
};
const MAX_MESSAGE_BYTES: u64 = 64 * 1024;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Replaces the plugin, if there is one, with its credentials. Returns when they expire.
pub(crate) async fn resolve(login: &mut AuthInfo) -> Result<Option<Timestamp>, StoreError> {
    let Some(plugin) = login.exec.take() else {
        return Ok(None);
    };
    let fail = |cause: &str| error::of_plugin(name(&plugin), cause);
    let output = run(&plugin)
        .await
        .map_err(|it| error::of_settings(&it, Some(name(&plugin))))?;
    let said = decode_text(&output.stderr);
    if !output.status.success() {
        let status = output.status;
        return Err(fail(&format!(
            "it has failed with {status}: {}",
            said.trim()
        )));
    }
    if output.stdout.is_empty() && !said.is_empty() {
        return Err(fail(&format!("it has printed no login: {}", said.trim())));
    }

    // The errors of the parsers would quote the secrets.
    let unusable = || fail("its output cannot be used");
    let output: Value =
        serde_saphyr::from_str(&decode_text(&output.stdout)).map_err(|_| unusable())?;
    let field = |name: &str| output["status"][name].as_str().filter(|it| !it.is_empty());
    login.token = field("token").map(Into::into);
    match field("clientCertificateData").zip(field("clientKeyData")) {
        Some((certificate, key)) => {
            login.client_certificate_data = Some(BASE64.encode(certificate.as_bytes()));
            login.client_key_data = Some(BASE64.encode(key.as_bytes()).into());
        }
        None if login.token.is_none() => return Err(unusable()),
        None => {}
    }
    let expires_at = field("expirationTimestamp").map(str::parse).transpose();
    expires_at.map_err(|_| unusable())
}

/// Returns the program. Its arguments can contain secrets.
pub(crate) fn name(plugin: &ExecConfig) -> &str {
    plugin.command.as_deref().unwrap_or_default()
}

async fn run(plugin: &ExecConfig) -> io::Result<Output> {
    // The input belongs to the program, and a renewal cannot wait for a person.
    let mut request = json!({"kind": "ExecCredential", "spec": {"interactive": false}});
    request["apiVersion"] = json!(plugin.api_version);
    if plugin.provide_cluster_info {
        request["spec"]["cluster"] = json!(plugin.cluster);
    }
    let variables = plugin.env.iter().flatten();
    let mut child = Command::new(name(plugin))
        .args(plugin.args.iter().flatten())
        .envs(variables.filter_map(|it| it.get("name").zip(it.get("value"))))
        .env("KUBERNETES_EXEC_INFO", request.to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let stdout = child.stdout.take().expect("the output is piped");
    let stdout = threads::spawn(|| LIMITS.read(|| Ok(stdout)));
    let stderr = read_start(child.stderr.take().expect("the output is piped"));
    let output = async {
        let stdout = stdout.await??;
        let stderr = stderr.await??;
        loop {
            // A program that runs as process 1 can reap the plugin on another thread. Its status is
            // then unknown, so its output decides.
            if let Some(status) = child.try_wait().unwrap_or(Some(ExitStatus::default())) {
                return Ok(Output {
                    status,
                    stdout,
                    stderr,
                });
            }
            sleep(EXIT_POLL_INTERVAL).await;
        }
    };
    let output = timeout(LIMITS.time, output).await;
    let output = output.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    output.inspect_err(|_| {
        let _ = child.kill();
        drop(threads::spawn(move || child.wait()));
    })
}

/// Drops the rest, so that a talkative plugin still works.
fn read_start(
    mut pipe: impl Read + Send + 'static,
) -> impl Future<Output = io::Result<io::Result<Vec<u8>>>> {
    threads::spawn(move || {
        let mut bytes = Vec::new();
        (&mut pipe)
            .take(MAX_MESSAGE_BYTES)
            .read_to_end(&mut bytes)?;
        io::copy(&mut pipe, &mut io::sink())?;
        Ok(bytes)
    })
}

#[cfg(all(test, unix))]
mod tests {
    use rustix::process::{Pid, WaitOptions, waitpid};

    use super::*;

    #[test]
    fn token_is_used_although_another_thread_has_reaped_the_plugin() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // `kill -0` succeeds until the plugin is reaped.
        let script = r#"echo $$ >"$0"
            { while kill -0 $$; do sleep 0.01; done; echo '{"status": {"token": "a"}}'; } &"#;
        let plugin = json!({"command": "sh", "args": ["-c", script, file.path()]});
        let mut login: AuthInfo = serde_json::from_value(json!({"exec": plugin})).unwrap();
        let reaper = std::thread::spawn(move || {
            let read_id = || std::fs::read_to_string(&file).unwrap().trim().parse();
            tenure_support::wait_until("the plugin runs", || read_id().is_ok());
            waitpid(Pid::from_raw(read_id().unwrap()), WaitOptions::empty()).unwrap();
        });

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        assert_eq!(runtime.unwrap().block_on(resolve(&mut login)), Ok(None));
        assert!(login.token.is_some());
        reaper.join().unwrap();
    }
}
