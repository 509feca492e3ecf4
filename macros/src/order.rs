//! Refuses `#[locked]` and `#[once]` in an order in which they always defeat each other.
//!
//! Rust expands the upper attribute first. So only that one sees the other, and it runs inside it.
//!
//! An error cannot be silenced, so a `busy` that calls other code is accepted. It may do the work in
//! another way.

use syn::parse::ParseStream;
use syn::visit_mut::{self, VisitMut};
use syn::{Error, Expr, Result};

use crate::args::LockedArgs;
use crate::attribute::Attribute;

/// The functions and methods that cannot do the work.
const INERT: [&str; 8] = [
    "new",
    "default",
    "from",
    "into",
    "clone",
    "to_owned",
    "to_string",
    "is_retryable",
];

/// Fails if the attribute `below` defeats the one with these `args`.
pub(crate) fn check(args: &LockedArgs, below: &syn::Attribute) -> Result<()> {
    let message = match args.attribute {
        Attribute::Locked if args.busy.as_ref().is_some_and(skips) => {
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
    if found.path().segments.last()?.ident != attribute.name() {
        return None;
    }
    let args = found.parse_args_with(|input: ParseStream<'_>| LockedArgs::parse(attribute, input));
    args.ok().filter(|args| args.locks.is_some())
}

/// Returns whether `busy` can be `Ok`, although it calls nothing that could do the work.
fn skips(busy: &Expr) -> bool {
    let mut calls = Calls::default();
    calls.visit_expr_mut(&mut busy.clone());
    calls.creates_ok && !calls.may_work
}

/// What an expression calls. Macros do not count: they usually log or check the error.
#[derive(Default)]
struct Calls {
    creates_ok: bool,
    may_work: bool,
}

impl VisitMut for Calls {
    fn visit_expr_mut(&mut self, expression: &mut Expr) {
        let called = match &*expression {
            Expr::Call(call) => match &*call.func {
                Expr::Path(function) => {
                    function.path.segments.last().map(|it| it.ident.to_string())
                }
                _ => Some(String::new()),
            },
            Expr::MethodCall(call) => Some(call.method.to_string()),
            _ => None,
        };
        if let Some(name) = called {
            let is_variant = name.starts_with(char::is_uppercase);
            self.creates_ok |= name == "Ok";
            self.may_work |= !is_variant && !INERT.contains(&&*name);
        }
        self.may_work |= matches!(expression, Expr::Await(_));
        visit_mut::visit_expr_mut(self, expression);
    }
}
