//! The transition table of a lease.
//!
//! [`RULES`] lists how each state reacts to each input. If no rule matches, the input is ignored.
//! This can happen to a late or repeated input. A test uses the rules to generate the state diagram
//! in `docs/internals/lease-states.md`.

/// The states of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum State {
    /// The request waits behind another request in the local queue, and sends nothing.
    Queued,
    /// The request is at the front of the local queue. The driver has to send the next attempt.
    Ready,
    /// An attempt was sent.
    Acquiring,
    /// The lock is taken, or the last attempt failed. The request waits before its next attempt.
    Backoff,
    /// An earlier attempt by this request acquired the lock, but the reply was lost. To claim the
    /// lock, the client is replacing that attempt's token with a new one.
    ReplacingOldToken,
    /// The lock was granted, but the reply came so late that too little of the lease is left. The
    /// lease is renewed once before the caller gets the lock.
    RenewingBeforeGrant,
    /// The lock is held, and no operation is due or under way.
    Held,
    /// The lock is held, and a renewal is due or was sent.
    Renewing,
    /// The lock is held, but its key may have changed. The client is about to read the key, or is
    /// waiting for the reply to that read.
    Checking,
    /// The holder has released the lock and waits for the reply.
    Releasing,
    /// The lock is lost, and the holder has been notified. Nothing is sent until the guard is
    /// dropped.
    Lost,
    /// The caller no longer waits for the lock or holds it. The client is deleting any token that
    /// this request may have left on the server.
    CleaningUp,
    /// The final state. There is nothing left to send, so the `Lease` can be dropped.
    Done,
}

impl State {
    /// Returns whether this is one of the states of a held lock. This method does not check whether
    /// the lock has expired.
    pub const fn is_held(self) -> bool {
        matches!(self, State::Held | State::Renewing | State::Checking)
    }

    /// Returns whether the request has neither got its lock nor ended.
    #[cfg(feature = "alloc")]
    pub(crate) const fn is_acquiring(self) -> bool {
        (self as u8) < State::Held as u8
    }
}

/// An input to the state machine of a lock request. The current state and the input together
/// determine the next state.
///
/// A refusal or failure is *final* if the request is limited to one attempt, or if a retry would
/// not help. `FinalRefusal` and `FinalFailure` end the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Input {
    /// The request has reached the front of the local queue.
    ReachedFrontOfQueue,
    /// Another request in the same process has acquired the lock.
    OtherLocalRequestAcquired,
    /// The driver has taken the operation and will send it.
    OperationDispatched,
    /// The lock was granted, or its lease was renewed.
    Granted,
    /// The lock was granted, but the reply was slow: less than half of the validity period is left.
    /// The client renews the lock once before returning it to the caller. If less than a quarter is
    /// left after that renewal, the request fails.
    GrantedLate,
    /// The store refused the operation, because the key is missing or contains another client's
    /// token.
    Refused,
    /// The store refused to grant the lock. The request is limited to one attempt, so it ends.
    FinalRefusal,
    /// The key contains a token that this request has written. It does not matter whether the store
    /// confirmed that write.
    FoundOwnToken,
    /// A release command has removed the holder's token from the server.
    TokenRemoved,
    /// The client tried to remove the holder's token, but the key did not contain it.
    TokenNotFound,
    /// The server returned a temporary error.
    Failed,
    /// The operation failed, and a retry is impossible or would not help. A request that is still
    /// waiting for the lock fails. A held lock stays held. If the operation was meant to delete a
    /// token, the client still tries again later.
    FinalFailure,
    /// No byte of the operation was sent.
    Unsent,
    /// The operation may have been executed, but its reply was lost.
    ReplyLost,
    /// The key may have changed. If the request holds the lock, it checks that its token is still
    /// in the key. If the request is waiting, it tries to acquire the lock.
    KeyChanged,
    /// It is time for a retry. The request retries either acquiring the lock, or deleting the
    /// tokens that it may have left on the server.
    RetryDue,
    /// The next renewal is due.
    RenewalDue,
    /// The connection to the store is open again.
    Connected,
    /// The request has timed out.
    WaitEnded,
    /// No renewal was confirmed in time, so the lock counts as lost.
    GiveUp,
    /// The reply to a release is overdue.
    ReleaseReplyOverdue,
    /// All tokens that this request wrote to the server have been removed or have expired.
    NoTokensLeft,
    /// The holder releases the lock.
    Release,
    /// The holder stops renewing, and the lock expires.
    Abandon,
    /// The caller has dropped the future or the guard.
    Drop,
    /// The client is being closed.
    Close,
}

/// The action that the `Lease` state machine performs during a state transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LeaseAction {
    /// Changes only the state.
    Nothing,
    /// Makes an attempt.
    MakeAttempt,
    /// Replaces the token of an earlier attempt of this request with a new token.
    ReplaceOldToken,
    /// Renews the lease before the caller gets the lock, because the store's reply came so late
    /// that too little of the lease is left.
    RenewBeforeGrant,
    /// Reports that the lock was acquired.
    ReportAcquisition,
    /// Renews the lease.
    RenewLease,
    /// Reads the key.
    ReadKey,
    /// Reads the key again after a short delay.
    ReadKeyLater,
    /// Reports that the lease was renewed.
    ReportRenewal,
    /// Reports that the renewal failed, and tries again after a short delay.
    RenewLater,
    /// Schedules the next attempt.
    AttemptLater,
    /// Remembers that the attempt may have left a token on the server.
    MarkAttemptForCleanUp,
    /// Reports that another client holds the lock.
    ReportHeldByOther,
    /// Reports that the wait has timed out.
    ReportTimeout,
    /// Reports why the request failed.
    ReportFailure,
    /// Reports that the server's replies are too slow for the length of the lease.
    ReportSlowReplies,
    /// Reports that the client was closed.
    ReportClientClosed,
    /// Reports why the lock was lost. This sends nothing to the server.
    ReportLoss,
    /// Remembers that the token of the lock may still be on the server.
    RememberToken,
    /// Removes this request's tokens from the server.
    CleanUp,
    /// Waits briefly, and then tries again to remove this request's tokens from the server.
    CleanUpLater,
    /// Reports that the server has confirmed the release.
    ReportRelease,
    /// Reports that the server has not confirmed the release.
    ReportUnconfirmedRelease,
    /// Reports that the lock was already lost when the holder released it.
    ReportLossBeforeRelease,
    /// Reports that the holder has stopped renewing the lease.
    ReportAbandonment,
}

/// A row of the table: what a lease does on these inputs in these states.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// The states in which the rule applies.
    pub states: &'static [State],
    /// The inputs to which the rule applies.
    pub inputs: &'static [Input],
    /// The actions that the state machine performs, in order, when the rule applies.
    pub actions: &'static [LeaseAction],
    /// The next state.
    pub next: State,
}

/// The number of states.
pub(crate) const STATE_COUNT: usize = State::Done as usize + 1;
/// The number of inputs.
pub(crate) const INPUT_COUNT: usize = Input::Close as usize + 1;

macro_rules! rules {
    ($( $( $state:ident )+ : $( $input:ident )+ => $( $act:ident )+, $next:ident; )*) => {
        &[ $( Rule {
            states: &[ $( State::$state ),+ ],
            inputs: &[ $( Input::$input ),+ ],
            actions: &[ $( LeaseAction::$act ),+ ],
            next: State::$next,
        }, )* ]
    };
}

/// All transitions.
pub const RULES: &[Rule] = rules! {
    // The lock is not held yet, and the client is waiting to send an attempt to acquire it.
    Queued: ReachedFrontOfQueue => MakeAttempt, Ready;
    Ready: OperationDispatched => Nothing, Acquiring;
    Ready Backoff: OtherLocalRequestAcquired => Nothing, Queued;
    Backoff: RetryDue KeyChanged Connected => MakeAttempt, Ready;
    Queued Ready Backoff: FinalFailure => ReportFailure, CleaningUp;
    Queued Ready Backoff: WaitEnded => ReportTimeout, CleaningUp;
    Queued Ready Backoff: Drop => Nothing, CleaningUp;
    Queued Ready Backoff: Close => ReportClientClosed, CleaningUp;

    // The lock is not held yet, and the client is waiting for a reply from the store.
    Acquiring ReplacingOldToken RenewingBeforeGrant: Granted => ReportAcquisition, Held;
    Acquiring ReplacingOldToken: GrantedLate => RenewBeforeGrant, RenewingBeforeGrant;
    Acquiring ReplacingOldToken: FoundOwnToken => ReplaceOldToken, ReplacingOldToken;
    Acquiring ReplacingOldToken RenewingBeforeGrant: Refused Failed => AttemptLater, Backoff;
    Acquiring ReplacingOldToken RenewingBeforeGrant: ReplyLost => MakeAttempt, Ready;
    Acquiring: Unsent => MakeAttempt, Ready;
    ReplacingOldToken: Unsent => ReplaceOldToken, ReplacingOldToken;
    RenewingBeforeGrant: Unsent => RenewBeforeGrant, RenewingBeforeGrant;
    Acquiring ReplacingOldToken: FinalRefusal => ReportHeldByOther, CleaningUp;
    Acquiring ReplacingOldToken: FinalFailure => ReportFailure, CleaningUp;
    RenewingBeforeGrant: GrantedLate FinalRefusal => MarkAttemptForCleanUp ReportSlowReplies, CleaningUp;
    RenewingBeforeGrant: FinalFailure => MarkAttemptForCleanUp ReportFailure, CleaningUp;
    Acquiring ReplacingOldToken RenewingBeforeGrant: WaitEnded => MarkAttemptForCleanUp ReportTimeout, CleaningUp;
    Acquiring ReplacingOldToken RenewingBeforeGrant: Drop => MarkAttemptForCleanUp, CleaningUp;
    Acquiring ReplacingOldToken RenewingBeforeGrant: Close => MarkAttemptForCleanUp ReportClientClosed, CleaningUp;

    // A lock that is held.
    Held: KeyChanged => ReadKey, Checking;
    Held Checking: RenewalDue Connected => RenewLease, Renewing;
    Renewing: Granted => ReportRenewal, Held;
    Renewing: FoundOwnToken Unsent ReplyLost => RenewLease, Renewing;
    Renewing: Failed FinalFailure => RenewLater, Held;
    Checking: FoundOwnToken FinalFailure => Nothing, Held;
    Checking: Failed => ReadKeyLater, Held;
    Checking: Unsent ReplyLost => ReadKey, Checking;
    Renewing Checking: Refused => ReportLoss, Lost;
    Held Renewing Checking: GiveUp Close => ReportLoss, Lost;
    Held Renewing Checking: Release => RememberToken CleanUp, Releasing;
    Held Renewing Checking: Abandon => ReportAbandonment, Done;
    Held Renewing Checking: Drop => RememberToken CleanUp, CleaningUp;

    // The transitions for a lock that was released or lost, and for a request that has ended.
    Releasing: TokenRemoved => ReportRelease, Done;
    Releasing: TokenNotFound => ReportLossBeforeRelease, Done;
    Releasing: Failed FinalFailure => CleanUpLater, Releasing;
    Releasing: Unsent ReplyLost RetryDue => CleanUp, Releasing;
    Releasing: ReleaseReplyOverdue => ReportUnconfirmedRelease, CleaningUp;
    Releasing: NoTokensLeft => ReportUnconfirmedRelease, Done;
    Releasing: Drop => Nothing, CleaningUp;
    Lost: Drop Release => Nothing, CleaningUp;
    Lost: Abandon NoTokensLeft => Nothing, Done;
    CleaningUp: Failed FinalFailure => CleanUpLater, CleaningUp;
    CleaningUp: Unsent ReplyLost RetryDue => CleanUp, CleaningUp;
    CleaningUp: TokenRemoved TokenNotFound NoTokensLeft => Nothing, Done;
};

/// The rule for each state and input. `None` means that the input is ignored.
static RULE_LOOKUP_TABLE: [[Option<&Rule>; INPUT_COUNT]; STATE_COUNT] = build_table();

/// Returns the rule for this state and input, or `None` if the input is ignored.
pub fn rule(state: State, input: Input) -> Option<&'static Rule> {
    RULE_LOOKUP_TABLE[state as usize][input as usize]
}

const fn build_table() -> [[Option<&'static Rule>; INPUT_COUNT]; STATE_COUNT] {
    let mut table = [[None; INPUT_COUNT]; STATE_COUNT];
    let mut position = 0;
    while position < RULES.len() {
        let states = RULES[position].states;
        let inputs = RULES[position].inputs;
        let mut pair_index = 0;
        while pair_index < states.len() * inputs.len() {
            let state = states[pair_index / inputs.len()] as usize;
            let cell = &mut table[state][inputs[pair_index % inputs.len()] as usize];
            assert!(cell.is_none(), "two rules for one cell");
            *cell = Some(&RULES[position]);
            pair_index += 1;
        }
        position += 1;
    }
    table
}

/// Counts how often each transition was made. Tests use this to check that they cover all
/// transitions.
#[cfg(any(test, feature = "_cells"))]
pub mod transitions {
    use core::sync::atomic::{AtomicU64, Ordering};

    use super::{INPUT_COUNT, Input, RULES, Rule, STATE_COUNT, State};

    static TRANSITION_COUNTS: [[AtomicU64; INPUT_COUNT]; STATE_COUNT] =
        [const { [const { AtomicU64::new(0) }; INPUT_COUNT] }; STATE_COUNT];

    pub(crate) fn count(state: State, input: Input) {
        TRANSITION_COUNTS[state as usize][input as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how often this transition was made in this process.
    pub fn times_taken(state: State, input: Input) -> u64 {
        TRANSITION_COUNTS[state as usize][input as usize].load(Ordering::Relaxed)
    }

    /// Returns every transition with its rule.
    pub fn all() -> impl Iterator<Item = (State, Input, &'static Rule)> {
        RULES.iter().flat_map(|rule| {
            let transitions =
                move |state| rule.inputs.iter().map(move |input| (state, *input, rule));
            rule.states.iter().copied().flat_map(transitions)
        })
    }
}
