//! Changes the login of one connection.

use super::{ConnectionState, Node};
use crate::error::{ConnectionFault, ServerError};
use crate::redis::events::ConnectionEvent;
use crate::redis::request_tag::RequestTag;
use crate::redis::tables::Tables;
use crate::time::Tick;

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::redis) struct LoginState {
    /// Whether a refusal in the handshake becomes [`ConnectionFault::LoginRefused`].
    pub(in crate::redis) is_refusal_temporary: bool,
    /// What the server has answered to the last login.
    pub(in crate::redis) answer: Option<Result<(), ServerError>>,
}

impl Node {
    pub(in crate::redis) fn set_credentials(
        &mut self,
        tables: &Tables,
        user: Option<&str>,
        password: &str,
    ) {
        self.connection.set_credentials(user, password);
        if self.connection.is_ready() {
            let timeout = self.reply_timeout(tables);
            self.connection.submit_auth(RequestTag::Login, timeout);
        } else if !self.connection.is_closed() {
            // The handshake has begun with the old credentials.
            self.connection.end(drop);
            self.state = ConnectionState::Down(Tick::ZERO);
            self.must_disconnect = true;
        }
    }

    /// Handles the reply to `AUTH` on an open connection. After an error, the old login remains.
    #[cold]
    #[inline(never)]
    pub(super) fn handle_auth_reply(&mut self, error: Option<ServerError>) {
        self.login.answer = Some(error.map_or(Ok(()), Err));
        if error.is_some() {
            // The server's text is left out, because it can quote a part of a token.
            self.events.report(ConnectionEvent::ConnectFailed {
                fault: ConnectionFault::LoginRefused,
                text: None,
            });
        }
    }

    /// Notes if `fault` is a refused login. Returns the fault to report.
    pub(super) fn note_refusal(&mut self, fault: ConnectionFault) -> ConnectionFault {
        if let Some(error) = self.connection.refusal_of_login(fault) {
            self.login.answer = Some(Err(error));
            if self.login.is_refusal_temporary {
                return ConnectionFault::LoginRefused;
            }
        }
        fault
    }
}
