//! Drops a call at each of its polls, with the reply early and late.

use std::cell::Cell;
use std::fmt::Debug;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use crate::proxy::{Proxy, Side};

/// The moment at which a call is dropped.
#[derive(Debug)]
pub struct Moment<'a> {
    proxy: &'a Proxy,
    /// How often the call is polled before that.
    polls: u32,
    /// Whether the last reply is held back until after the drop. Otherwise, the call is dropped
    /// when it is woken.
    is_reply_late: bool,
    has_dropped: Cell<bool>,
}

impl<'a> Moment<'a> {
    /// Returns the moment after this many polls, at which the reply has not arrived.
    pub fn before_reply(proxy: &'a Proxy, polls: u32) -> Moment<'a> {
        Moment {
            proxy,
            polls,
            is_reply_late: true,
            has_dropped: Cell::new(false),
        }
    }

    /// Runs a call whose connections lead through the proxy. Returns `None` if it was dropped.
    ///
    /// No reply arrives during a poll, so each one costs a poll, however fast the server is.
    pub async fn run<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let output = self.poll_and_drop(call).await;
        self.has_dropped.set(output.is_none());
        if output.is_none() && self.is_reply_late {
            // What the drop has spawned, such as the return to a pool, comes before the reply too.
            for _ in 0..10 {
                yield_now().await;
            }
        }
        self.proxy.release(Side::ToClient);
        output
    }

    async fn poll_and_drop<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let mut call = pin!(call);
        let mut polls_left = self.polls;
        poll_fn(|cx| {
            if polls_left == 0 {
                return Poll::Ready(None);
            }
            polls_left -= 1;
            self.proxy.hold(Side::ToClient);
            let poll = call.as_mut().poll(cx).map(Some);
            if poll.is_pending() && polls_left == 0 && self.is_reply_late {
                return Poll::Ready(None);
            }
            self.proxy.release(Side::ToClient);
            poll
        })
        .await
    }
}

/// Runs `case` for every moment, until its call ends without a drop. `case` passes the call to
/// [`Moment::run`], and then checks what is left. It also gets a name that no other case has.
///
/// # Panics
/// If the call never waits.
pub async fn sweep(proxy: &Proxy, call: impl Debug, case: impl AsyncFn(&Moment<'_>, &str)) {
    let mut drops = 0;
    for (reply, is_reply_late) in [("early", false), ("late", true)] {
        for polls in 1.. {
            let moment = Moment {
                is_reply_late,
                ..Moment::before_reply(proxy, polls)
            };
            case(&moment, &format!("{call:?} {polls} {reply}")).await;
            if !moment.has_dropped.get() {
                break;
            }
            drops += 1;
        }
    }
    assert!(drops > 0, "{call:?} was never dropped");
    println!("{call:?} was dropped {drops} times");
}

async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
