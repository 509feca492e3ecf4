//! Keeps the credentials of a client.
//!
//! They are fetched in the background, and never twice at the same time. So the result of a slow
//! login plugin is kept, even if the call that has asked for it has timed out.

use std::sync::Arc;
use std::time::Duration;

use kube_client::Config;
use tenure_client::engine::StoreError;
use tenure_client::internal::{LoginGate, dial};
use tenure_client::{DatabaseUrl, StoreFault};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::transport::Transport;
use crate::{kubeconfig, plugin, socket};

/// For this long after credentials were fetched, no new ones are, even if they are refused.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The credentials, which all connections of a client share.
pub(crate) struct Login {
    url: DatabaseUrl,
    pub(crate) logins: LoginGate,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    newest: Option<Arc<Transport>>,
    /// When the last fetch has ended, and its result.
    last: Option<(Instant, Result<Arc<Transport>, StoreError>)>,
    is_fetching: bool,
    /// What the fetch waits for, as the error of a call that times out meanwhile.
    slow_step: Option<StoreError>,
}

impl Login {
    pub(crate) fn new(url: DatabaseUrl, logins: LoginGate) -> Arc<Login> {
        Arc::new(Login {
            url,
            logins,
            state: watch::Sender::new(State::default()),
        })
    }

    /// Returns an error if the name servers have not answered for the API server's name.
    pub(crate) fn slow_look_up(&self) -> Option<StoreError> {
        let transport = self.state.borrow().newest.clone()?;
        dial::explain_timeout(socket::host(&transport.config.cluster_url))
    }

    /// A provider is asked for each connection. A plugin is not, because it can take long.
    pub(crate) async fn for_new_connection(
        self: &Arc<Login>,
    ) -> Result<Arc<Transport>, StoreError> {
        let newest = self.state.borrow().newest.clone();
        let outdated = if self.logins.has_provider() {
            newest.as_ref()
        } else {
            None
        };
        self.get(outdated).await
    }

    /// Returns the newest credentials. If there are none but `outdated`, fetches others first.
    pub(crate) async fn get(
        self: &Arc<Login>,
        outdated: Option<&Arc<Transport>>,
    ) -> Result<Arc<Transport>, StoreError> {
        let newest = self.state.borrow().newest.clone();
        if let Some(it) = newest.filter(|it| outdated.is_none_or(|old| !Arc::ptr_eq(old, it))) {
            return Ok(it);
        }
        let must_fetch = self.state.send_if_modified(|state| {
            let last = state.last.as_ref();
            last.is_none_or(|(at, _)| at.elapsed() >= MIN_INTERVAL)
                && !std::mem::replace(&mut state.is_fetching, true)
        });
        if must_fetch {
            tokio::spawn(Arc::clone(self).fetch());
        }
        let mut changes = self.state.subscribe();
        let state = changes.wait_for(|state| !state.is_fetching).await;
        let last = state.ok().and_then(|state| state.last.clone());
        last.expect("a fetch has ended").1
    }

    /// Returns the error for a call that has timed out, if a file or a plugin is to blame.
    pub(crate) fn slow_step(&self) -> Option<StoreError> {
        self.state.borrow().slow_step.clone()
    }

    /// Replaces the login of the kubeconfig. The server would prefer a certificate to the token.
    async fn with_provided_token(&self, mut config: Config) -> Result<Transport, StoreError> {
        let provided = self.logins.begin_async(tokio::time::sleep).await?;
        let token = String::from_utf8_lossy(provided.secret().unwrap_or_default());
        let login = &mut config.auth_info;
        login.token = Some((*token).into());
        login.token_file = None;
        login.username = None;
        login.password = None;
        login.exec = None;
        login.auth_provider = None;
        login.client_certificate = None;
        login.client_certificate_data = None;
        login.client_key = None;
        login.client_key_data = None;
        Transport::new(config).await
    }

    async fn fetch(self: Arc<Login>) {
        let earlier = self.state.borrow().newest.clone();
        let result = async {
            let begin = |step| self.state.send_modify(|state| state.slow_step = step);
            begin(Some(kubeconfig::slow_file(&self.url)));
            let config = kubeconfig::load(&self.url, earlier.as_ref().map(|it| &it.config)).await?;
            begin(None);
            if self.logins.has_provider() {
                return self.with_provided_token(config).await.map(Arc::new);
            }
            begin(config.auth_info.exec.as_ref().map(|it| {
                let name = plugin::name(it);
                let advice = format!("check the login plugin {name}, or raise connect_timeout");
                StoreError::advised(StoreFault::Io, advice, "it is still running")
            }));
            Transport::new(config).await.map(Arc::new)
        };
        let result = result.await;
        self.state.send_replace(State {
            newest: result.clone().ok().or(earlier),
            last: Some((Instant::now(), result)),
            ..State::default()
        });
    }
}
