//! The old names of methods and variants that need no allocator.

use core::time::Duration;

use crate::config::{LeaseConfig, Timing, Wait};
use crate::error::{
    ConfigError, ConnectionFault, Failure, ServerError, StoreFault, UnsuitableServer,
};
use crate::fence::FenceFault;
use crate::lease::table::{Input, LeaseAction};
use crate::lease::{AttemptsToCleanUp, Lease, LeaseEvent, LeaseOp, OpKind, Outcome, Seq, State};
use crate::old_names;
use crate::replicas::{Confirmed, ReplicasFault};
use crate::rng::Rng;
use crate::time::{DeadlineReason, Tick};

impl LeaseConfig {
    old_names! {
        const fn at_least(self, hold: Duration) -> Self = min_hold;
        const fn reply_limit(self, limit: Duration) -> Self = reply_timeout;
    }
}

impl Timing {
    old_names! {
        const fn at_least(&self) -> Duration = min_hold;
        const fn reply_limit(&self) -> Duration = reply_timeout;
    }
}

impl Wait {
    old_names! {
        const fn is_single_try(self) -> bool = is_single_attempt;
    }
}

impl ConfigError {
    old_names! {
        variant AtLeast(Duration) = MinHold;
        variant Floor(u64) = FenceAbove;
    }
}

impl Failure {
    old_names! {
        variant Link(ConnectionFault) = Connection;
        variant MaybeDone = OutcomeUnknown;
        fn waiting_may_cure(self) -> bool = is_temporary;
    }
}

impl ConnectionFault {
    old_names! {
        variant Dial = ConnectFailed;
        variant DialTimedOut = ConnectTimedOut;
        variant Retired = BecameReplica;
        variant Unfit(UnsuitableServer) = UnsuitableServer;
        fn waiting_may_cure(self) -> bool = is_temporary;
    }
}

impl ServerError {
    old_names! {
        fn waiting_may_cure(self) -> bool = is_temporary;
    }
}

impl StoreFault {
    old_names! {
        fn waiting_may_cure(self) -> bool = is_temporary;
    }
}

impl UnsuitableServer {
    old_names! {
        variant Evicts = MayEvictKeys;
        variant Unseen = EvictionUnknown;
    }
}

impl FenceFault {
    old_names! {
        variant Counter = CounterTooHigh;
        variant Floor = FenceAboveTooHigh;
        variant Foreign = InvalidCounter;
    }
}

impl ReplicasFault {
    old_names! {
        variant Unknown = UnknownCommand;
    }
}

impl Confirmed {
    old_names! {
        const fn of(self) -> u8 = required;
    }
}

impl Rng {
    old_names! {
        fn up_to(&mut self, most: Duration) -> Duration = duration_up_to;
    }
}

impl DeadlineReason {
    old_names! {
        variant CleanUpForgotten = AllTokensExpired;
        variant LookDue = KeyReadDue;
        variant ReleaseOverdue = ReleaseReplyOverdue;
        variant RenewDue = RenewalDue;
        variant WaitEnds = WaitTimeout;
    }
}

impl Lease {
    old_names! {
        fn with_fair(self, waiter_lease: Option<Duration>) -> Self = with_fairness;
        fn with_poll_limit(self, limit: Duration) -> Self = with_max_poll_interval;
        fn with_reply_limit(self, limit: Duration) -> Self = with_reply_timeout;
        fn with_rotation(self, rotates: bool) -> Self = with_token_rotation;
        fn awaits(&self, seq: Seq) -> bool = awaits_reply;
        fn dial_limit(&self, now: Tick) -> Duration = max_connect_time;
        fn doubt(&self) -> Option<u32> = oldest_unanswered_token_rotation;
        fn holds_at(&self, now: Tick) -> bool = is_held_at;
        fn is_single_try(&self) -> bool = is_single_attempt;
        fn leftovers(&self) -> &AttemptsToCleanUp = attempts_to_clean_up;
        fn own_attempts(&self) -> impl Iterator<Item = u32> + '_ = own_token_attempt_numbers;
        fn rest(&self, now: Tick) -> Option<Duration> = remaining_min_hold_time;
        fn terms(&self) -> &Timing = timing;
        fn wants_op(&self) -> bool = has_op;
        fn wants_rotation(&self) -> bool = is_token_rotation_due;
        fn demote(&mut self, now: Tick) = pause_attempts;
        fn handle_changed(&mut self, now: Tick) = handle_key_changed;
        fn handle_link_down(&mut self, now: Tick) = handle_connection_down;
        fn handle_link_failed(&mut self, now: Tick, failure: Failure) = handle_connection_failed;
        fn handle_link_up(&mut self, now: Tick) = handle_connection_up;
        fn handle_purged(&mut self, now: Tick, kind: OpKind) = handle_unsent_op;
        fn handle_round_trip(&mut self, trip: Duration) = record_round_trip_time;
        fn poll_superseded(&mut self) -> Option<LeaseOp> = poll_cancelled_op;
        fn renew_plainly(&mut self) = renew_with_same_token;
        fn take_missed(&mut self) -> bool = take_missed_notification;
        fn turn(&mut self, now: Tick) = start_attempts;
    }
}

impl AttemptsToCleanUp {
    old_names! {
        fn of_hold(&self) -> &[u32] = holder_token_attempts;
    }
}

impl LeaseEvent {
    old_names! {
        variant Vanished = NoLongerHeld;
    }
}

impl OpKind {
    old_names! {
        variant Clear = Release;
    }
}

impl Outcome {
    old_names! {
        variant Seen = StillHeld;
    }
}

impl State {
    old_names! {
        variant Adopting = ReplacingOldToken;
        variant Confirming = RenewingBeforeGrant;
        variant Ending = CleaningUp;
    }
}

impl Input {
    old_names! {
        variant Ambiguous = ReplyLost;
        variant Changed = KeyChanged;
        variant Cleared = TokenRemoved;
        variant ClearedNothing = TokenNotFound;
        variant Demoted = OtherLocalRequestAcquired;
        variant FailedLast = FinalFailure;
        variant LinkUp = Connected;
        variant NothingLeft = NoTokensLeft;
        variant RefusedByOwn = FoundOwnToken;
        variant RefusedLast = FinalRefusal;
        variant ReleaseOverdue = ReleaseReplyOverdue;
        variant RenewDue = RenewalDue;
        variant Sent = OperationDispatched;
        variant Turn = ReachedFrontOfQueue;
        variant WaitOver = WaitEnded;
    }
}

impl LeaseAction {
    old_names! {
        variant Adopt = ReplaceOldToken;
        variant Attempt = MakeAttempt;
        variant BackOff = AttemptLater;
        variant Clear = CleanUp;
        variant Confirm = RenewBeforeGrant;
        variant Extend = ReportRenewal;
        variant Hold = ReportAcquisition;
        variant Look = ReadKey;
        variant Renew = RenewLease;
        variant RetryClear = CleanUpLater;
        variant RetryRenewal = RenewLater;
        variant TellAbandoned = ReportAbandonment;
        variant TellAlreadyLost = ReportLossBeforeRelease;
        variant TellClosed = ReportClientClosed;
        variant TellFailed = ReportFailure;
        variant TellHeld = ReportHeldByOther;
        variant TellLost = ReportLoss;
        variant TellReleased = ReportRelease;
        variant TellSlow = ReportSlowReplies;
        variant TellTimedOut = ReportTimeout;
        variant TellUnconfirmed = ReportUnconfirmedRelease;
    }
}
