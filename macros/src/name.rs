//! The name of the lock.

use proc_macro2::{Span, TokenStream};
use quote::{ToTokens, quote};
use syn::spanned::Spanned;
use syn::{Error, Expr, ExprLit, Lit, Result};

use crate::attribute::Attribute;
use crate::template::FormatTemplate;

/// The first argument of an attribute.
pub(crate) enum Name {
    Template(FormatTemplate),
    /// An expression whose value is the whole name.
    Expression(Expr),
}

impl Name {
    pub(crate) fn new(attribute: Attribute, expression: Expr) -> Result<Name> {
        match expression {
            Expr::Lit(ExprLit {
                lit: Lit::Str(literal),
                ..
            }) => FormatTemplate::parse(literal).map(Name::Template),
            Expr::Paren(inner) => Name::new(attribute, *inner.expr),
            Expr::Lit(_) | Expr::Assign(_) => Err(missing(attribute, expression.span())),
            // This looks like a template, but every call would get the same name.
            Expr::Macro(call)
                if call.mac.path.is_ident("concat")
                    && call.mac.tokens.to_string().contains('{') =>
            {
                let message = "`concat!` does not fill in placeholders: write one string literal";
                Err(Error::new_spanned(call, message))
            }
            _ => Ok(Name::Expression(expression)),
        }
    }

    pub(crate) fn span(&self) -> Span {
        match self {
            Name::Template(template) => template.literal.span(),
            Name::Expression(expression) => expression.span(),
        }
    }

    /// Returns the name for an example in a message.
    pub(crate) fn example(&self) -> String {
        match self {
            Name::Template(template) => template.literal.token().to_string(),
            Name::Expression(_) => "..".to_owned(),
        }
    }

    /// Returns the code that computes the name, which shows the parameters that it uses.
    pub(crate) fn inputs(&self) -> TokenStream {
        match self {
            Name::Template(template) => {
                let values = template.placeholders.iter().map(|it| &it.value);
                quote!(#(#values)*)
            }
            Name::Expression(expression) => expression.to_token_stream(),
        }
    }
}

/// Returns the error for an attribute that does not begin with a name.
pub(crate) fn missing(attribute: Attribute, span: Span) -> Error {
    let attribute = attribute.name();
    let message =
        format!("expected the name of the lock: `#[{attribute}(\"order:{{id}}\", locks = ..)]`");
    Error::new(span, message)
}
