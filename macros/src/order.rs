//! Refuses `#[locked]` and `#[once]` in an order in which they always defeat each other.
//!
//! Rust expands the upper attribute first. So only that one sees the other, and it runs inside it.
//!
//! An error cannot be silenced, so a `busy` that may be right is accepted: one that can fail, looks
//! at the reason, or does the work in another way.

use syn::parse::ParseStream;
use syn::{Error, Expr, Path, Result, Stmt};

use crate::args::{Attribute, LockedArgs};

/// The macros that only write a message.
const LOGGING: [&str; 7] = [
    "println", "eprintln", "trace", "debug", "info", "warn", "error",
];

/// The functions and methods that only create a value.
const CONSTRUCTORS: [&str; 8] = [
    "Some",
    "Ok",
    "new",
    "default",
    "from",
    "into",
    "to_owned",
    "to_string",
];

/// Fails if the attribute `below` defeats the one with these `args`.
pub(crate) fn check(args: &LockedArgs, below: &syn::Attribute) -> Result<()> {
    let message = match args.attribute {
        Attribute::Locked if args.busy.as_ref().is_some_and(is_fixed_ok) => {
            let Some(once) = parse_as(Attribute::Once, below) else {
                return Ok(());
            };
            // With `spawn_with`, the other order is refused too.
            let swap = match once.spawn_with {
                Some(_) => "",
                None => ", or write `#[once]` above `#[locked]`",
            };
            format!(
                "`#[once]` would store the `Ok` of `busy`, so a skipped or cancelled body would \
                 count as done: remove `busy`{swap}"
            )
        }
        Attribute::Once
            if args.spawn_with.is_some() && parse_as(Attribute::Locked, below).is_some() =>
        {
            "with `spawn_with`, the body would continue without this lock if its caller is \
             dropped: write `#[locked]` above `#[once]`, with an owned parameter as its `locks`"
                .to_owned()
        }
        _ => return Ok(()),
    };
    Err(Error::new_spanned(below.path(), message))
}

/// Returns the arguments of `found`, if it is this attribute. Other crates use the same names.
fn parse_as(attribute: Attribute, found: &syn::Attribute) -> Option<LockedArgs> {
    if !ends_with(found.path(), &[attribute.name()]) {
        return None;
    }
    let args = found.parse_args_with(|input: ParseStream<'_>| LockedArgs::parse(attribute, input));
    args.ok().filter(|args| args.locks.is_some())
}

/// Returns whether `busy` is always `Ok` with a fixed value, and does nothing else except logging.
fn is_fixed_ok(busy: &Expr) -> bool {
    match busy {
        Expr::Call(call) => is_named(&call.func, &["Ok"]) && call.args.iter().all(is_fixed),
        Expr::Closure(closure) => is_fixed_ok(&closure.body),
        Expr::Paren(inner) => is_fixed_ok(&inner.expr),
        Expr::Block(block) => match block.block.stmts.as_slice() {
            [before @ .., Stmt::Expr(last, None)] => before.iter().all(logs) && is_fixed_ok(last),
            _ => false,
        },
        _ => false,
    }
}

/// Returns whether the expression is a value such as `0`, `Sent::No` or `Vec::new()`.
fn is_fixed(value: &Expr) -> bool {
    match value {
        Expr::Lit(_) | Expr::Path(_) => true,
        Expr::Paren(inner) => is_fixed(&inner.expr),
        Expr::Unary(unary) => is_fixed(&unary.expr),
        Expr::Tuple(tuple) => tuple.elems.iter().all(is_fixed),
        Expr::Macro(call) => ends_with(&call.mac.path, &["vec"]) && call.mac.tokens.is_empty(),
        Expr::Call(call) => is_named(&call.func, &CONSTRUCTORS) && call.args.iter().all(is_fixed),
        Expr::MethodCall(call) => {
            CONSTRUCTORS.iter().any(|name| call.method == name) && is_fixed(&call.receiver)
        }
        _ => false,
    }
}

fn logs(statement: &Stmt) -> bool {
    matches!(statement, Stmt::Macro(call) if ends_with(&call.mac.path, &LOGGING))
}

fn is_named(function: &Expr, names: &[&str]) -> bool {
    matches!(function, Expr::Path(function) if ends_with(&function.path, names))
}

fn ends_with(path: &Path, names: &[&str]) -> bool {
    let last = path.segments.last();
    last.is_some_and(|last| names.iter().any(|name| last.ident == name))
}
