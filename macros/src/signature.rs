//! Reads the signature of a function.

use proc_macro2::{Delimiter, Ident, TokenStream, TokenTree};
use quote::ToTokens;
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, PatIdent, ReturnType, Signature, Type, TypeParamBound, TypePath};

/// The kinds of return values of a function that is not `async`.
pub(crate) enum Returned {
    /// `Pin<Box<dyn Future>>`, as written by `async_trait`.
    BoxedFuture,
    /// `impl Future`.
    Future,
    /// Anything else.
    Value,
}

pub(crate) fn returned(output: &ReturnType) -> Returned {
    let ReturnType::Type(_, output) = output else {
        return Returned::Value;
    };
    match &**output {
        Type::Path(kind) if is_boxed_future(kind) => Returned::BoxedFuture,
        Type::ImplTrait(kind) if kind.bounds.iter().any(is_future) => Returned::Future,
        _ => Returned::Value,
    }
}

/// Returns the names that the parameters bind, including `self`.
pub(crate) fn parameters(signature: &Signature) -> Vec<Ident> {
    let mut names = BoundNames(Vec::new());
    for input in &signature.inputs {
        match input {
            FnArg::Receiver(receiver) => names.0.push(Ident::new("self", receiver.self_token.span)),
            FnArg::Typed(parameter) => names.visit_pat_mut(&mut parameter.pat.clone()),
        }
    }
    names.0
}

/// Returns whether a text among the arguments of a macro may format this variable. `are_arguments`
/// says whether the tokens themselves are such arguments.
pub(crate) fn may_use(tokens: TokenStream, name: &str, are_arguments: bool) -> bool {
    let mut follows_bang = false;
    tokens.into_iter().any(|token| {
        let is_found = match &token {
            // `macro_rules!` puts what it was given into an invisible group.
            TokenTree::Group(group) if group.delimiter() == Delimiter::None => {
                may_use(group.stream(), name, are_arguments)
            }
            TokenTree::Group(group) => may_use(group.stream(), name, follows_bang),
            TokenTree::Literal(literal) if are_arguments => {
                let text = literal.to_string().replace("{{", "");
                text.contains(&format!("{{{name}}}")) || text.contains(&format!("{{{name}:"))
            }
            _ => false,
        };
        follows_bang = matches!(token, TokenTree::Punct(punct) if punct.as_char() == '!');
        is_found
    })
}

/// Returns whether the name occurs anywhere in the tokens.
pub(crate) fn mentions(tokens: TokenStream, name: &str) -> bool {
    tokens.into_iter().any(|token| match token {
        TokenTree::Ident(ident) => ident == name,
        TokenTree::Group(group) => mentions(group.stream(), name),
        _ => false,
    })
}

fn is_boxed_future(kind: &TypePath) -> bool {
    let last = kind.path.segments.last();
    last.is_some_and(|last| match last.ident.to_string().as_str() {
        // These types are from the crate `futures`.
        "BoxFuture" | "LocalBoxFuture" => true,
        "Pin" => mentions(last.to_token_stream(), "Future"),
        _ => false,
    })
}

fn is_future(bound: &TypeParamBound) -> bool {
    let TypeParamBound::Trait(bound) = bound else {
        return false;
    };
    let last = bound.path.segments.last();
    last.is_some_and(|last| last.ident == "Future")
}

/// Collects the names that a pattern binds.
struct BoundNames(Vec<Ident>);

impl VisitMut for BoundNames {
    fn visit_pat_ident_mut(&mut self, pattern: &mut PatIdent) {
        self.0.push(pattern.ident.clone());
        visit_mut::visit_pat_ident_mut(self, pattern);
    }
}
