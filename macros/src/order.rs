//! Warns if `#[locked]` and `#[once]` are in an order in which they defeat each other.
//!
//! Rust expands the upper attribute first. So only that one sees the other, and it runs inside it.

use proc_macro2::TokenStream;
use quote::quote_spanned;
use syn::visit_mut::VisitMut;
use syn::{Expr, ExprPath};

use crate::args::{Attribute, LockedArgs};

/// Generates a statement that causes a warning, if `below` defeats the attribute with these `args`.
pub(crate) fn warning(args: &LockedArgs, below: &syn::Attribute) -> Option<TokenStream> {
    let name = &below.path().segments.last()?.ident;
    let harm = match args.attribute {
        Attribute::Locked if name == "once" && args.busy.as_ref().is_some_and(creates_ok) => {
            "`#[once]` stores the `Ok` of `busy`, so a skipped body counts as done"
        }
        Attribute::Once if name == "locked" && args.spawn_with.is_some() => {
            "if the caller is dropped, the spawned body continues without the lock of `#[locked]`"
        }
        _ => return None,
    };
    let note = format!("{harm}; see \"Both attributes\" in the documentation of `#[once]`");
    // On stable Rust, a macro cannot report a warning itself.
    Some(quote_spanned! {name.span()=>
        {
            #[deprecated = #note]
            struct OrderOfAttributes;
            let _ = OrderOfAttributes;
        }
    })
}

/// Returns whether the expression contains `Ok`, other than in a pattern.
fn creates_ok(expression: &Expr) -> bool {
    let mut search = OkSearch { is_found: false };
    search.visit_expr_mut(&mut expression.clone());
    search.is_found
}

struct OkSearch {
    is_found: bool,
}

impl VisitMut for OkSearch {
    fn visit_expr_path_mut(&mut self, expression: &mut ExprPath) {
        let last = expression.path.segments.last();
        self.is_found |= last.is_some_and(|last| last.ident == "Ok");
    }
}
