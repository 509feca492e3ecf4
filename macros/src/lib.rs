//! The attributes `#[tenure::locked]` and `#[tenure::once]`, which run a function under a
//! distributed lock, or only once. Use them through the feature `macros` of the crate `tenure`.

use proc_macro::TokenStream;
use proc_macro2::Span;
use quote::ToTokens;
use syn::parse::{ParseStream, Parser};
use syn::{Error, Item, ItemFn, TraitItemFn, parse_quote};

use crate::args::{Attribute, LockedArgs};

mod args;
mod duration;
mod expand;
mod signature;
mod spelling;
mod template;

/// Runs a function only while it holds a distributed lock.
///
/// ```
/// use tenure::{Error, Locks, locked};
///
/// struct Shop {
///     locks: Locks,
/// }
///
/// impl Shop {
///     #[locked("order:{id}", locks = self.locks, lease = "10s", wait = "5s")]
///     async fn pay(&self, id: u64) -> Result<String, Error> {
///         Ok(format!("order {id} is paid"))
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Error> {
/// let shop = Shop { locks: tenure::memory() };
/// assert_eq!(shop.pay(42).await?, "order 42 is paid");
/// # Ok(()) }
/// ```
///
/// Each call acquires the lock, runs the body, and releases the lock. Two calls with the same `id` run one after the other, also in
/// different processes. Calls with different `id`s run at the same time.
///
/// `async` functions use a `tenure::Locks`. So do functions that return `impl Future` or a boxed future, such as methods under
/// `#[async_trait]`. Other functions use a `tenure::blocking::BlockingLocks`, with the feature `blocking`.
///
/// The lock is not re-entrant: a function that calls itself with the same name waits for itself, without limit by default.
///
/// # Name
///
/// The first argument is the name of the lock. A placeholder is a parameter, `{id}`, or a field of one, `{order.id}` or `{self.tenant}`.
/// Write `{{` and `}}` for braces.
///
/// In the values, `:`, `%`, `{`, `}` and control characters are percent-encoded. So `"{tenant}:{user}"` gives every pair of values a name
/// of its own. Put a `:` between two placeholders, because any other separator can also be part of a value.
///
/// Metrics count the lock under the template, `order:{id}`, not under the resulting name.
///
/// # Options
///
/// A duration is a string with a unit (`"250ms"`, `"10s"`, `"5m"`, `"1h"`) or an expression of type `Duration`.
///
/// | option | meaning | default |
/// |---|---|---|
/// | `locks = self.locks` | The client to use. Any expression. | required |
/// | `lease = "10s"` | How long the lock stays taken if this process dies. It is renewed while the function runs. | `"30s"`, or `max_hold` if that is shorter |
/// | `wait = "5s"` | How long to wait while another caller holds the lock. `"0s"` makes one attempt. | no limit |
/// | `time_limit = "5m"` | How long the body may run. After that, the lock is reported as lost. | no limit |
/// | `max_hold = "5m"` | The longest time for which the lock is held. The loss is reported earlier, so that the body can stop. | no limit |
/// | `while_draining` | The function also gets its lock during a drain, because its caller has a guard and has to finish. | off |
/// | `fenced` | Requests a fence, which `held.fence()` returns. | no fence |
/// | `options = NIGHTLY` | A `LockOptions`, for every other option. The options above take precedence. | those of `locks` |
/// | `busy = None` | The result if the lock is not acquired: [see below](#functions-without-an-error). | an error |
/// | `held = held` | Gives the body a variable of this name, the `Held` of the lock. | none |
/// | `crate = my::tenure` | The path of the crate `tenure`. | `::tenure` |
///
/// # Errors
///
/// The function returns a `Result` whose error type implements `From<tenure::Error>`. It returns
///
/// - the error of `acquire`, such as `Error::TimedOut`, if the lock was not acquired. The body has not started.
/// - `Error::Lost` if the lock was lost while the body was running. The body was cancelled at an `.await`. Tasks and threads that it has
///   started continue.
/// - `Error::FinishedAfterLoss` if the body finished, but the lock was lost before it could be released. Another holder may have worked at
///   the same time. If the body itself returned an error, the function returns that error instead.
///
/// A thread cannot be cancelled. In a function that is not `async`, check the lock before each step that must not overlap with the work of
/// another holder:
///
/// ```
/// use tenure::blocking::BlockingLocks;
/// use tenure::{Error, locked};
///
/// #[locked("ledger", locks = locks, held = held)]
/// fn sum(locks: &BlockingLocks, entries: &[u64]) -> Result<u64, Error> {
///     let mut sum = 0;
///     for entry in entries {
///         held.check()?;
///         sum += entry;
///     }
///     Ok(sum)
/// }
///
/// assert_eq!(sum(&tenure::blocking::memory(), &[20, 22])?, 42);
/// # Ok::<(), Error>(())
/// ```
///
/// # Functions without an error
///
/// With `busy`, a function can have any return type. This one skips its work if another process is doing it:
///
/// ```
/// use tenure::{Locks, locked};
///
/// #[locked("cleanup", locks = locks, wait = "0s", busy = None)]
/// async fn clean_up(locks: &Locks) -> Option<u32> {
///     Some(3)
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), tenure::Error> {
/// let locks = tenure::memory();
/// assert_eq!(clean_up(&locks).await, Some(3));
///
/// let _lock = locks.acquire("cleanup").await?;
/// assert_eq!(clean_up(&locks).await, None);
/// # Ok(()) }
/// ```
///
/// The function returns `busy` whenever the body has no result: if the lock was not acquired, whatever the reason, and if the body was
/// cancelled because the lock was lost. The result of a body that finished is always returned, even if the lock was lost meanwhile.
///
/// To see the reason, write a closure, which receives the `tenure::Error`: `busy = |error| { eprintln!("{error}"); None }`.
/// The expression cannot use parameters that were moved into the body.
///
/// # Cancellation
///
/// Nothing is sent before the first poll. Dropping the future drops the body, and then releases the lock. The parameters are also dropped
/// before the lock is released, except those named `_`, and what a pattern such as `Pair { a, .. }` leaves out.
///
/// # Other attributes
///
/// Put `#[locked]` above `#[tokio::main]` and `#[tokio::test]`, because they replace the `async` function by an ordinary one. The order of
/// `#[locked]` and `#[tracing::instrument]` only decides whether the span includes the wait for the lock.
///
/// # Commands of a mediator
///
/// In .NET, `[DistributedLock("account:{AccountId}", TimeoutSeconds = 10)]` marks a command, and a pipeline behavior takes the lock before
/// it calls the handler. Here the attribute is on the handler, and no pipeline is needed. The compiler checks that the field exists.
///
/// ```
/// use tenure::{Error, Locks, locked};
///
/// trait Handler<Command> {
///     async fn handle(&self, command: Command) -> Result<(), Error>;
/// }
///
/// struct DebitAccount {
///     account_id: u64,
///     amount: u64,
/// }
///
/// struct Accounts {
///     locks: Locks,
/// }
///
/// impl Handler<DebitAccount> for Accounts {
///     #[locked("account:{command.account_id}", locks = self.locks, wait = "10s")]
///     async fn handle(&self, command: DebitAccount) -> Result<(), Error> {
///         println!("debit {}", command.amount);
///         Ok(())
///     }
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Error> {
/// let accounts = Accounts { locks: tenure::memory() };
/// accounts.handle(DebitAccount { account_id: 7, amount: 42 }).await?;
/// # Ok(()) }
/// ```
///
/// Without `TimeoutSeconds` the .NET attribute makes one attempt: write `wait = "0s"`.
#[proc_macro_attribute]
pub fn locked(args: TokenStream, item: TokenStream) -> TokenStream {
    apply(Attribute::Locked, args, item)
}

/// Runs a function once for each name, and returns its stored result to later callers. After a crash it can run again: the module
/// `tenure::once` says what is promised.
///
/// The function returns `Result<T, E>`, where `T: tenure::once::Value` and `E: From<tenure::Error>`. The name and the options are those
/// of [`#[locked]`](macro@locked), without `busy`, and with these:
///
/// | option | meaning | default |
/// |---|---|---|
/// | `keep = "24h"` | How long the result is stored. Or an expression, such as `Period::days(1)`. | required |
/// | `at_most_once` | After a crash, the function does not run again. | off |
/// | `spawn_with = tokio::spawn` | The body runs in a task, and finishes even if its caller is dropped. The body and the name must use only owned parameters. | off |
///
/// ```
/// use tenure::{Error, Locks, once};
///
/// #[once("order:{id}:pay", keep = "30d", locks = locks)]
/// async fn pay(locks: &Locks, id: u64, receipt: &str) -> Result<String, Error> {
///     Ok(receipt.to_owned())
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Error> {
/// let locks = tenure::memory();
/// assert_eq!(pay(&locks, 42, "first").await?, "first");
/// assert_eq!(pay(&locks, 42, "second").await?, "first");
/// # Ok(()) }
/// ```
#[proc_macro_attribute]
pub fn once(args: TokenStream, item: TokenStream) -> TokenStream {
    apply(Attribute::Once, args, item)
}

fn apply(attribute: Attribute, args: TokenStream, item: TokenStream) -> TokenStream {
    let Ok(mut function) = syn::parse::<ItemFn>(item.clone()) else {
        return not_a_function(attribute, item);
    };
    let args = (|input: ParseStream<'_>| LockedArgs::parse(attribute, input)).parse(args);
    let expanded = args.and_then(|args| expand::expand(&args, &mut function));
    let Err(error) = expanded else {
        return function.into_token_stream().into();
    };
    // Without the generated code, some parameters may be unused.
    function.attrs.push(parse_quote!(#[allow(unused)]));
    with_error(function.into_token_stream().into(), &error)
}

/// Reports an item that is not a function. The compiler itself reports code that does not parse.
fn not_a_function(attribute: Attribute, item: TokenStream) -> TokenStream {
    let is_item = syn::parse::<Item>(item.clone()).is_ok();
    if !is_item && syn::parse::<TraitItemFn>(item.clone()).is_err() {
        return item;
    }
    let message = format!(
        "`#[{}]` works only on a function with a body",
        attribute.name()
    );
    with_error(item, &Error::new(Span::call_site(), message))
}

fn with_error(mut item: TokenStream, error: &Error) -> TokenStream {
    item.extend(TokenStream::from(error.to_compile_error()));
    item
}
