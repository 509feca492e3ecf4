//! The script `CHANGE_RESULT`, translated from Lua. It writes or removes the stored result of a
//! lock.

use crate::server::Server;
use crate::server::keys::ServerReply;

impl Server {
    pub(crate) fn change_result(
        &mut self,
        now_ms: u64,
        keys: &[Vec<u8>],
        arguments: &[Vec<u8>],
    ) -> ServerReply {
        let ([lock, result], [token, value @ ..]) = (keys, arguments) else {
            return ServerReply::Error(
                "ERR wrong number of keys or arguments for this script".to_owned(),
            );
        };
        if token.is_empty() {
            let removed = self.keys.remove(result);
            return self.fail_if_injected(ServerReply::Int(removed.into()));
        }
        self.keys.track_read(lock);
        if self.keys.text(lock) != Ok(Some(token)) {
            return ServerReply::Int(0);
        }
        if let [value, ms] = value {
            let set = [result, value, &b"PX".to_vec(), ms].map(Vec::clone);
            self.keys.set(self.server_model, &set, now_ms);
        } else if let [value, _, _without_ttl] = value {
            self.keys
                .set(self.server_model, &[result, value].map(Vec::clone), now_ms);
        } else if !self.keys.remove(result) {
            self.keys
                .set(self.server_model, &[result.clone(), Vec::new()], now_ms);
            self.keys.remove(result);
        }
        self.fail_if_injected(ServerReply::Int(1))
    }
}
