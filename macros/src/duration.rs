//! Durations such as `"10s"`, checked when the program is compiled.

use proc_macro2::{Span, TokenStream};
use quote::quote_spanned;
use syn::{Error, LitStr, Result};

/// Returns the duration as an expression.
pub(crate) fn parse(literal: &LitStr) -> Result<TokenStream> {
    let span = literal.span();
    let duration = tenure_duration::parse(&literal.value()).map_err(|why| Error::new(span, why))?;
    let (seconds, nanos) = (duration.as_secs(), duration.subsec_nanos());
    Ok(quote_spanned!(span=> ::core::time::Duration::new(#seconds, #nanos)))
}

/// Returns the error for a literal that is not a duration.
pub(crate) fn expected(span: Span) -> Error {
    Error::new(
        span,
        "expected a duration such as \"250ms\", \"10s\", \"5m\" or \"1h\", or an expression of \
         type `Duration`",
    )
}
