//! The script `RELEASE_WITH_MIN_HOLD`, translated from Lua. It releases a lock before its minimum
//! hold time has ended.

use tenure_core::time::Tick;

use crate::server::keys::{ServerReply, number};
use crate::server::{Server, ServerMode};

impl Server {
    pub(crate) fn keep_locked(
        &mut self,
        now: Tick,
        key: &[u8],
        arguments: &[Vec<u8>],
    ) -> ServerReply {
        let [placeholder, ms, count, tokens @ ..] = arguments else {
            return ServerReply::Error(
                "ERR wrong number of keys or arguments for this script".to_owned(),
            );
        };

        self.keys.track_read(key);
        let current = match self.keys.text(key) {
            Ok(Some(current)) => current.clone(),
            Ok(None) | Err(_) => return ServerReply::Int(0),
        };
        let now_ms = self.now_ms(now);
        if current == *placeholder {
            self.keys.expire_in(key, ms, now_ms);
            return ServerReply::Int(1);
        }

        // Only the first `count` tokens stand for a hold. No work was done under the others, so
        // the minimum hold time does not apply to them.
        let Some(at) = tokens.iter().position(|token| *token == current) else {
            return ServerReply::Int(0);
        };
        let holder_token_count = number(count).unwrap_or(0);
        if at as i64 >= holder_token_count {
            self.keys.remove(key);
            return self.fail_if_injected(ServerReply::Int(0));
        }

        // If `SET` is refused, the old token keeps the lock taken for the same time.
        let set = [
            key.to_vec(),
            placeholder.clone(),
            b"PX".to_vec(),
            ms.clone(),
        ];
        if self.server_mode == ServerMode::OutOfMemory
            || matches!(
                self.keys.set(self.server_model, &set, now_ms),
                ServerReply::Error(_)
            )
        {
            self.keys.expire_in(key, ms, now_ms);
        }
        self.fail_if_injected(ServerReply::Int(1))
    }
}
