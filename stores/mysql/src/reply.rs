//! Derives the reply to a command from the row that its statements have selected.

use tenure_client::engine::{Action, Bytes, Command, KeyHolder, KeyState, Reply};
use tenure_core::fence;
use tenure_core::store::{AfterRelease, QueueOptions};

use crate::key_row::MySqlKeyRow;
use crate::plain::new_token;
use crate::sql::unsigned;

/// The result of a command.
#[derive(Clone)]
pub(crate) struct Answer {
    pub(crate) reply: Reply,
    /// The value of [`MySqlKeyRow::ahead`], if the statements have looked for it.
    pub(crate) ahead: Option<Option<Bytes>>,
}

impl From<Reply> for Answer {
    fn from(reply: Reply) -> Answer {
        Answer { reply, ahead: None }
    }
}

/// Returns `None` if another client changed the lock at the same time, and the command must be
/// repeated.
pub(crate) fn answer(command: &Command<'_>, mut state: MySqlKeyRow) -> Option<Answer> {
    let tokens = &command.tokens;
    let ahead = Some(state.ahead.take());
    let granted = Reply::Granted {
        fence: command.fence.map(|_| unsigned(state.fence)),
    };
    let has_new_token = state.token == Some(new_token(command));

    let reply = match command.action {
        // The row shows the state after an attempt. If the lock was available but not granted,
        // either no fencing token could be issued, or another client has changed the lock.
        Action::Acquire { queue: None, .. } if has_new_token => granted,
        Action::Acquire { queue: None, .. } if !state.is_held() => fence_error(command, &state)?,
        Action::Acquire { .. } if state.is_own => granted,
        Action::Acquire { .. } if state.is_turn => fence_error(command, &state)?,
        // The attempt has only joined the queue, while the holder has released the lock.
        Action::Acquire {
            queue: Some(QueueOptions {
                waiter: Some(_), ..
            }),
            ..
        } if !state.is_held() || state.has_token(&tokens.waiter_token()) => return None,
        Action::Acquire { .. } if state.is_full => Reply::QueueFull(state_for_other(state)),
        Action::Acquire { .. } => Reply::Refused(state_for_other(state)),

        // The token of a share is not in the row of the lock, so `is_own` says whether it is held.
        Action::Swap { .. } if state.is_own => Reply::Granted { fence: None },
        Action::Swap { .. } | Action::Read { .. } if command.sharing.is_shared() => {
            // The other holders do not matter to this request.
            let holder = if state.is_own {
                Some(KeyHolder::Token(new_token(command)))
            } else {
                state.is_shared().then_some(KeyHolder::Nobody)
            };
            let found = state_for_other(state);
            Reply::Refused(KeyState {
                holder: holder.unwrap_or(found.holder),
                ..found
            })
        }

        // An exclusive lock. If it still has the old token, the swap was not executed.
        Action::Swap { .. } if has_new_token => granted,
        Action::Swap { old_attempt, .. } if state.has_token(&tokens.token(old_attempt)) => {
            fence_error(command, &state)?
        }
        Action::Read { .. } if has_new_token => Reply::Refused(state_for_holder(state)),
        Action::Swap { .. } | Action::Read { .. } => Reply::Refused(state_for_other(state)),

        // The row shows the state before the release.
        Action::Release {
            attempts,
            holder_token_count,
            after_release,
        } => {
            let mut held = attempts.iter().take(holder_token_count);
            // If the key has the placeholder, an earlier message has already replaced the token,
            // but its reply was lost.
            let is_kept = matches!(after_release, AfterRelease::KeepLocked(_))
                && state.is_held()
                && state.has_token(&tokens.placeholder());
            Reply::Released {
                was_held: state.is_own
                    || is_kept
                    || held.any(|attempt| state.has_token(&tokens.token(*attempt))),
                force_release_marker: state.note,
            }
        }
    };
    Some(Answer { reply, ahead })
}

/// Describes the lock for a request that does not own its token.
pub(crate) fn state_for_other(mut state: MySqlKeyRow) -> KeyState {
    if !state.is_held() {
        state.token = None;
    }
    state_for_holder(state)
}

/// Describes the lock for the owner of its token. A token whose lease has ended still counts,
/// because nobody has replaced it.
fn state_for_holder(state: MySqlKeyRow) -> KeyState {
    let is_shared = state.is_shared();
    let remaining = state.remaining();
    let holder = match state.token {
        Some(_) if is_shared => KeyHolder::SharedHolders,
        Some(token) => KeyHolder::Token(token),
        None => KeyHolder::Nobody,
    };
    KeyState {
        // For a shared lock, the end of the last lease does not say when another request can join.
        remaining: if is_shared { None } else { remaining },
        force_release_marker: state.note,
        ..KeyState::new(holder)
    }
}

/// Returns the reply if the lock is free but no fencing token can be issued. `None` if one can be
/// issued.
fn fence_error(command: &Command<'_>, state: &MySqlKeyRow) -> Option<Reply> {
    let counter = Some(unsigned(state.fence));
    let fence = fence::new_fence(unsigned(state.now_us), counter, command.fence?);
    fence.err().map(Reply::from)
}
