//! The old names of methods and variants that need an allocator.

use alloc::vec::Vec;
use core::time::Duration;

use crate::commands::{Capabilities, CommandForm, Risk};
use crate::connection::Connection;
use crate::error::{ConfigError, Failure};
use crate::lease::KeyLoss;
use crate::leases::{EventKind, Holder, LeaseId, LeaseTable, Op};
use crate::names::{Names, Token, TokenKind};
use crate::old_names;
use crate::queries::{
    Answer, Queries, Query, QueryId, QueryResult, QueryStep, StoreFacts, Warning,
};
use crate::redis::{ConnectionEvent, NoNotifications, RedisClient};
use crate::time::Tick;

impl Risk {
    old_names! {
        variant Forgets = NotPersistent;
    }
}

impl Warning {
    old_names! {
        variant Endless = NeverExpires;
        variant Foreign = ForeignValue;
        variant OtherType = NotAString;
    }
}

impl NoNotifications {
    old_names! {
        variant Missed = MissedNotification;
        variant Protocol = NoResp3;
    }
}

impl ConnectionEvent {
    old_names! {
        variant Unwatched(NoNotifications) = NoNotifications;
    }
}

impl EventKind {
    old_names! {
        variant Held(Holder) = HeldByOther;
        variant Vanished = NoLongerHeld;
    }
}

impl LeaseTable {
    old_names! {
        fn awaits_change(&self) -> bool = has_waiters_in_backoff;
        fn dial_limit(&self, now: Tick) -> Duration = max_connect_time;
        fn holds_any(&self) -> bool = holds_any_lock;
        fn holds_at(&self, id: LeaseId, now: Tick) -> bool = is_held_at;
        fn shortest_reply_limit(&self) -> Duration = shortest_reply_timeout;
        fn wants_stirring(&self) -> bool = needs_random_bytes;
        fn handle_all_changed(&mut self, now: Tick) = handle_database_flush;
        fn handle_changed(&mut self, now: Tick, key: &[u8]) = handle_key_changed;
        fn handle_changed_of(&mut self, now: Tick, id: LeaseId) = handle_key_changed_for_lease;
        fn handle_link_down(&mut self, now: Tick) = handle_connection_down;
        fn handle_link_failed(&mut self, now: Tick, failure: Failure, text: &[u8]) = handle_connection_failed;
        fn handle_link_up(&mut self, now: Tick) = handle_connection_up;
        fn handle_purged(&mut self, now: Tick, op: Op) = handle_unsent_op;
        fn handle_vanished(&mut self, now: Tick, id: LeaseId, how: KeyLoss) = handle_key_loss;
        fn poll_superseded(&mut self) -> Option<Op> = poll_cancelled_op;
        fn stir(&mut self, fresh: Option<[u8; 16]>) = provide_random_bytes;
        fn take_missed(&mut self) -> bool = take_missed_notification;
    }
}

impl RedisClient {
    old_names! {
        fn unanswered(&self) -> usize = unanswered_count;
        fn ask(&mut self, now: Tick, query: &Query) -> Result<QueryId, ConfigError> = start_query;
        fn forget(&mut self, id: QueryId) = cancel_query;
        fn handle_dial_failed(&mut self, now: Tick, why: &str) = handle_connect_failed;
        fn recv_space(&mut self) -> &mut [u8] = receive_buffer;
        fn transmitted(&mut self, now: Tick, count: usize) = handle_transmitted;
    }
}

impl<T: Copy> Connection<T> {
    old_names! {
        fn unanswered(&self) -> usize = unanswered_count;
        fn unsent(&self) -> usize = unsent_len;
        fn ask_to_watch(&mut self) = start_tracking;
        fn is_overdue(&mut self, now: Tick) -> bool = is_reply_overdue;
        fn purge(&mut self, is_it: impl Fn(&T) -> bool) -> bool = remove_unsent;
        fn recv_space(&mut self) -> &mut [u8] = receive_buffer;
        fn transmitted(&mut self, count: usize) = handle_transmitted;
    }
}

impl Capabilities {
    old_names! {
        fn is_watching(&self) -> bool = is_tracking;
        fn ask_to_watch(&mut self) = start_tracking;
        fn set_watched(&mut self, is_tracking: bool) = set_tracking;
    }
}

impl CommandForm {
    old_names! {
        variant Acquire = Set;
        variant AcquireGet = SetWithGet;
        variant LookTtl = ReadTtl;
        variant LookValue = ReadToken;
    }
}

impl Queries {
    old_names! {
        fn ask(&mut self, now: Tick, query: &Query) -> Result<QueryId, ConfigError> = start_query;
        fn handle_failed(&mut self, id: QueryId, failure: Failure, text: &[u8]) = finish_with_error;
        fn handle_link_failed(&mut self, failure: Failure, text: &[u8]) = handle_connection_failed;
        fn handle_link_up(&mut self) = handle_connection_up;
        fn poll_answer(&mut self) -> Option<QueryResult> = poll_result;
        fn poll_step(&mut self) -> Option<QueryId> = next_ready_query;
    }
}

impl Query {
    old_names! {
        variant Examine = StoreInfo;
    }
}

impl QueryStep {
    old_names! {
        variant Examine = StoreInfo;
    }
}

impl Answer {
    old_names! {
        variant Examined(StoreFacts) = StoreInfo;
    }
}

impl Names {
    old_names! {
        fn key_into(&self, name: &[u8], key: &mut Vec<u8>) -> Result<(), ConfigError> = write_key;
        fn key_start(&self, start: &[u8]) -> Result<Vec<u8>, ConfigError> = key_prefix;
    }
}

impl TokenKind {
    old_names! {
        variant Cooling = MinHoldPlaceholder;
        variant Plain = Unfenced;
        variant Waiting = Reserved;
    }
}

impl Token {
    old_names! {
        fn marked(kind: TokenKind, label: &str, since_ms: u64, secret: &[u8; 16], attempt: u32) -> Token = Token::with_kind;
    }

    #[deprecated(note = "use `Token::parse`")]
    #[doc(hidden)]
    pub fn mark_of(token: &[u8]) -> Option<TokenKind> {
        Some(Token::parse(token)?.kind)
    }

    #[deprecated(note = "use `Token::parse`")]
    #[doc(hidden)]
    pub fn since_ms_of(token: &[u8]) -> Option<u64> {
        Token::parse(token)?.requested_at_ms
    }
}
