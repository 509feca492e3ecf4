//! A program of the first release that uses every name that was renamed since. It compiles against
//! that release and against this commit.
//!
//! Its argument is the URL of a Redis server. It checks that the old options have their effect
//! there.

use std::time::Duration;

use tenure::blocking::{Held, Lock, Locks, Request};
use tenure::{Config, ConfigError, Error, LockOptions};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let url = std::env::args().nth(1).expect("the URL of a server");
    settings(&url)?;
    options(&url).await?;
    std::thread::spawn(move || blocking(&url)).join().unwrap()?;
    println!("the old names work");
    Ok(())
}

/// Each old method sets what its URL parameter sets, and changes the default.
fn settings(url: &str) -> Result<(), Error> {
    let plain = || Config::from_url(url).unwrap();
    let shown = |config: Config| format!("{config:?}");
    for (parameter, config) in [
        ("connect_limit", plain().connect_limit(3 * SECOND)),
        ("reconnect_limit", plain().reconnect_limit(3 * SECOND)),
        ("reply_limit", plain().reply_limit(3 * SECOND)),
    ] {
        let from_url = shown(Config::from_url(&format!("{url}?{parameter}=3s"))?);
        assert_eq!(shown(config), from_url, "{parameter}");
        assert_ne!(shown(plain()), from_url, "{parameter}");
    }
    assert_ne!(shown(plain().no_wake_ups()), shown(plain()));
    assert_ne!(shown(plain().poll_limit(3 * SECOND)), shown(plain()));
    Ok(())
}

async fn options(url: &str) -> Result<(), Error> {
    let locks = tenure::connect(&format!("{url}?reply_limit=1s")).await?;
    let _: tenure::Examination = locks.examine().await?;

    const DAILY: LockOptions = LockOptions::new().at_least(MINUTE);
    for (name, request) in [
        ("a", locks.lock("a").at_least(MINUTE)),
        ("b", locks.lock("b").options(DAILY)),
    ] {
        request.acquire().await?.release().await?;
        let attempt = locks.try_acquire(name).await?;
        assert!(attempt.acquired().is_none(), "{name} stays taken");
    }

    let floor = fence_ahead(locks.lock("c").fenced().acquire().await?.fence());
    for request in [
        locks.lock("d").fence_from(floor),
        locks
            .lock("e")
            .options(LockOptions::new().fence_from(floor)),
    ] {
        assert_eq!(request.acquire().await?.fence(), Some(floor + 1));
    }

    for (request, rotates) in [
        (locks.lock("f"), false),
        (locks.lock("g").rotate(), true),
        (locks.lock("h").options(LockOptions::new().rotate()), true),
    ] {
        // A lock does not show a token that changes with every renewal.
        assert_eq!(request.acquire().await?.token().is_none(), rotates);
    }

    for request in [
        locks.lock("i").reply_limit(60 * MINUTE),
        locks
            .lock("i")
            .options(LockOptions::new().reply_limit(60 * MINUTE)),
    ] {
        let refused = request.acquire().await.unwrap_err();
        assert!(refused.to_string().contains("reply"), "{refused}");
    }
    let refused = locks.lock("j").fence_from(u64::MAX).acquire().await;
    assert_eq!(refused.unwrap_err(), ConfigError::Floor(u64::MAX).into());

    locks.close().await;
    Ok(())
}

fn blocking(url: &str) -> Result<(), Error> {
    let locks: Locks = tenure::blocking::connect(url)?;
    let _: tenure::blocking::Examination = locks.examine()?;
    let floor = fence_ahead(locks.lock("k").fenced().acquire()?.fence());
    let request: Request = locks.lock("l").fence_from(floor).reply_limit(SECOND);
    let lock: Lock = request.acquire()?;
    assert_eq!(lock.fence(), Some(floor + 1));
    assert!(locks.lock("m").run(|held: Held| held.is_held())?);
    Ok(())
}

/// Returns a fence that the server's clock reaches in an hour.
fn fence_ahead(fence: Option<u64>) -> u64 {
    fence.unwrap() + 3_600_000_000
}

// The rest only has to compile.

#[allow(unused_imports)]
mod paths {
    use tenure::asking::{Examining as _, Forcing as _, Inspecting as _, Listing as _};
    use tenure::binding::{Binding as _, Endpoint as _, Stream as _, Timer as _};
    use tenure::blocking::{
        BlockingBinding as _, Examination as _, Held as _, Lock as _, Locks as _, Request as _,
    };
    use tenure::engine::{Found as _, Trouble as _};
    use tenure::fence::{Guarded as _, Written as _};
    use tenure::smol::{
        OverStream as _, SmolBinding as _, SmolOver as _, SmolStream as _, SmolTimer as _,
        open_with as _, spawn as _,
    };
    use tenure::{
        Acquiring as _, Closing as _, Driver as _, Examination as _, Examining as _, Flavour as _,
        Forcing as _, Inspecting as _, LinkFault as _, Listing as _, OverStream as _, Pump as _,
        Room as _, Tick as _, TokioBinding as _, TokioOver as _, TokioStream as _, TokioTimer as _,
        Trying as _, Unfit as _, Unwatched as _, connect_with as _, memory_with as _,
        open_with as _,
    };
    use tenure_blocking::{
        BlockingBinding as _, Examination as _, Held as _, Lock as _, Locks as _, Request as _,
    };
    use tenure_client::asking::{Examining as _, Forcing as _, Inspecting as _, Listing as _};
    use tenure_client::binding::{Binding as _, Endpoint as _, Stream as _, Timer as _};
    use tenure_client::engine::{Found as _, Trouble as _};
    use tenure_client::fence::{Guarded as _, Written as _};
    use tenure_client::system::{Running as _, suspended as _};
    use tenure_client::{
        Acquiring as _, Binding as _, Borrowed as _, Closing as _, Driver as _, Examination as _,
        Examining as _, Flavour as _, Forcing as _, Inspecting as _, LinkFault as _, Listing as _,
        Pump as _, Room as _, Tick as _, Trying as _, Unfit as _, Unwatched as _,
        connect_with as _, memory_with as _,
    };
    use tenure_core::ask::{
        Answer as _, AskId as _, Asks as _, Examined as _, Found as _, Known as _, Listed as _,
        Question as _, Removed as _, Step as _, Warning as _,
    };
    use tenure_core::config::{
        MAX_LABEL as _, MAX_NAME as _, MAX_PREFIX as _, POLL_LIMIT as _, REPLY_LIMIT as _,
        Terms as _, WAITER_LEASE as _,
    };
    use tenure_core::conn::{
        Conn as _, ConnConfig as _, Flavour as _, Incoming as _, Orphan as _, Reply as _,
        ServerInfo as _,
    };
    use tenure_core::error::{LinkFault as _, Unfit as _};
    use tenure_core::fence::{DAY as _, kept_until_ms as _, mint as _};
    use tenure_core::lease::table::{Act as _, INPUTS as _, STATES as _};
    use tenure_core::lease::{Event as _, Leftovers as _, Lost as _, Op as _, Vanished as _};
    use tenure_core::leases::{Event as _, Fault as _, Leases as _, Notice as _, Request as _};
    use tenure_core::mux::{LinkEvent as _, Mux as _, MuxConfig as _, Output as _, Unwatched as _};
    use tenure_core::names::{
        ALIVE as _, FENCE as _, FORCED as _, Mark as _, QUEUE as _, Value as _, fitting_label as _,
        forced_by as _, glob as _,
    };
    use tenure_core::plan::{
        ADOPT as _, CLEAR as _, COOL as _, Call as _, Dialect as _, Form as _, Info as _,
        MINT as _, PASS as _, Partial as _, Probe as _, REMOVE as _, RENEW as _, Risk as _,
        Script as _, Sent as _, TAKE as _,
    };
    use tenure_core::time::Reason as _;
    use tenure_sim::checker::{Ask as _, Mark as _, Want as _};
    use tenure_sim::history::{LEAST_CLIENTS as _, LEAST_EVENTS as _};
    use tenure_sim::{Dialect as _, Mood as _, SimBinding as _};
    use tenure_smol::{OverStream as _, SmolBinding as _};
    use tenure_tokio::{OverStream as _, TokioBinding as _};
}

macro_rules! members {
    ($($type:ty: $($name:ident),+;)+) => {
        $($(let _ = <$type>::$name;)+)+
    };
}

#[allow(dead_code)]
fn client_members() {
    use tenure_client::*;

    members! {
        Config: connect_limit, no_wake_ups, poll_limit, reconnect_limit, reply_limit;
        LockOptions: at_least, fence_from, reply_limit, rotate;
        Request: at_least, fence_from, reply_limit, rotate;
        Locks: examine;
        Error: MaybeDone;
        Event: Unwatched;
        Driver: pump;
        Pump: borrow, give_back, goes_on, look_away, turn;
        fence::Guarded: write;
        fence::Written: Newer;
        system::Clock: running, running_at;
    }
    let _ = system::Clock::over(std::time::Instant::now(), system::suspended());
    let _ = |flavour| matches!(flavour, Flavour::Redis);
    let _ = |warning| matches!(warning, Warning::Endless | Warning::Foreign);
}

#[allow(dead_code)]
fn core_members(connection: &mut tenure_core::conn::Conn<u8>) {
    use tenure_core::*;

    members! {
        config::LeaseConfig: at_least, reply_limit;
        config::Terms: at_least, reply_limit;
        config::Wait: is_single_try;
        error::ConfigError: AtLeast, Floor;
        error::Failure: Link, MaybeDone, waiting_may_cure;
        error::LinkFault: Dial, DialTimedOut, Retired, Unfit, waiting_may_cure;
        error::ServerError: waiting_may_cure;
        error::StoreFault: waiting_may_cure;
        error::Unfit: Evicts, Unseen;
        fence::FenceFault: Counter, Floor, Foreign;
        replicas::ReplicasFault: Unknown;
        replicas::Confirmed: of;
        rng::Rng: up_to;
        time::Reason: CleanUpForgotten, LookDue, ReleaseOverdue, RenewDue, WaitEnds;
        lease::Lease: with_fair, with_poll_limit, with_reply_limit, with_rotation, awaits, dial_limit, doubt, holds_at,
            is_single_try, leftovers, own_attempts, rest, terms, wants_op, wants_rotation, demote, handle_changed,
            handle_link_down, handle_link_failed, handle_link_up, handle_purged, handle_round_trip, poll_superseded, renew_plainly,
            take_missed, turn;
        lease::Leftovers: of_hold;
        lease::Event: Vanished;
        lease::OpKind: Clear;
        lease::Outcome: Seen;
        lease::State: Adopting, Confirming, Ending;
        lease::table::Input: Ambiguous, Changed, Cleared, ClearedNothing, Demoted, FailedLast, LinkUp, NothingLeft, RefusedByOwn,
            RefusedLast, ReleaseOverdue, RenewDue, Sent, Turn, WaitOver;
        lease::table::Act: Adopt, Attempt, BackOff, Clear, Confirm, Extend, Hold, Look, Renew, RetryClear, RetryRenewal,
            TellAbandoned, TellAlreadyLost, TellClosed, TellFailed, TellHeld, TellLost, TellReleased, TellSlow, TellTimedOut,
            TellUnconfirmed;
        plan::Risk: Forgets;
        ask::Warning: Endless, Foreign, OtherType;
        mux::Unwatched: Missed, Protocol;
        mux::LinkEvent: Unwatched;
        leases::Notice: Held, Vanished;
        conn::Conn<u8>: unanswered, unsent, ask_to_watch, is_overdue, recv_space, transmitted;
        plan::Dialect: is_watching, ask_to_watch, set_watched;
        plan::Form: Acquire, AcquireGet, LookTtl, LookValue;
        ask::Asks: ask, handle_failed, handle_link_failed, handle_link_up, poll_answer, poll_step;
        ask::Question: Examine;
        ask::Step: Examine;
        ask::Known: Examined;
        names::Names: key_into, key_start;
        names::Mark: Cooling, Plain, Waiting;
        names::Value: marked, mark_of, since_ms_of;
    }
    members! {
        leases::Leases: new, acquire, poll_event, with_limits, with_poll_limit;
        mux::Mux: new, abandon, acquire, cancel, drop_guard, poll_output, release, renew_now, stir, wants_stirring;
        plan::Call: new, behind, handle_reply, replies;
    }
    connection.purge(|tag| *tag == 0);
}

#[allow(dead_code)]
fn lease_table_methods(
    leases: &mut tenure_core::leases::Leases,
    id: tenure_core::leases::LeaseId,
    now: tenure::Tick,
) {
    let _ = (
        leases.awaits_change(),
        leases.holds_any(),
        leases.holds_at(id, now),
    );
    let _ = (leases.dial_limit(now), leases.shortest_reply_limit());
    let _ = (leases.wants_stirring(), leases.take_missed());
    leases.stir(None);
    leases.handle_all_changed(now);
    leases.handle_changed(now, b"key");
    leases.handle_changed_of(now, id);
    leases.handle_link_down(now);
    leases.handle_link_failed(now, tenure::Failure::MaybeDone, b"");
    leases.handle_link_up(now);
    leases.handle_vanished(now, id, tenure_core::lease::Vanished::Gone);
    if let Some(op) = leases.poll_superseded() {
        leases.handle_purged(now, op);
    }
}

#[allow(dead_code)]
fn redis_client_methods(mux: &mut tenure_core::mux::Mux, now: tenure::Tick) {
    let id = mux.ask(now, &tenure_core::ask::Question::Examine).unwrap();
    mux.forget(id);
    mux.handle_dial_failed(now, "");
    mux.transmitted(now, 0);
    let _ = (mux.unanswered(), mux.recv_space());
}

#[allow(dead_code)]
async fn simulator_members(world: tenure_sim::World, threads: tenure_sim::Threads) {
    use tenure_sim::*;

    members! {
        Client: binding, stood_still;
        ServerHandle: crowd_out_tracking, mood;
        Mood: Well;
        Sim: happened;
        Threads: prompt;
        checker::Ask: begun;
        checker::Checker: ask, broke, clock_is_right, confirmed_and_not, cuts, has_threads, may_cool, may_deny, only_outages,
            only_waking, turns_and_overtakings, violation;
        checker::Want: a_try;
        history::Fault: CrowdOut, Deafness, Force, Zombies;
        history::Report: lacks;
    }
    world.note(String::new);
    threads.ask(async {}).await;
}
