//! A name with placeholders.

use proc_macro2::{Ident, Span, TokenStream};
use quote::ToTokens;
use syn::{Error, Expr, LitStr, Result};

use crate::spelling::closest;

/// A template such as `"order:{id}"`.
pub(crate) struct FormatTemplate {
    pub(crate) literal: LitStr,
    /// The template with `{}` instead of each placeholder.
    pub(crate) format: LitStr,
    pub(crate) placeholders: Vec<Placeholder>,
}

/// A placeholder such as `{order.id}`.
pub(crate) struct Placeholder {
    /// The text between the braces.
    pub(crate) text: String,
    /// The parameter or field, with the span of the literal.
    pub(crate) value: TokenStream,
    /// The number of colons before it in the template.
    segment: usize,
}

impl Placeholder {
    /// Returns whether the value is one of the parameters, or a field of one.
    pub(crate) fn is_parameter(&self, parameters: &[Ident]) -> bool {
        let root = self.root();
        parameters.iter().any(|parameter| *parameter == root)
    }

    fn root(&self) -> String {
        let root = self.value.clone().into_iter().next();
        root.map_or_else(String::new, |root| root.to_string())
    }
}

impl FormatTemplate {
    pub(crate) fn parse(literal: LitStr) -> Result<FormatTemplate> {
        let text = literal.value();
        let error = |message: String| Error::new(literal.span(), message);
        let mut format = String::new();
        let mut placeholders = Vec::new();
        let mut rest = text.as_str();
        while let Some(at) = rest.find(['{', '}']) {
            let (before, brace) = rest.split_at(at);
            format.push_str(before);
            if brace.starts_with("{{") || brace.starts_with("}}") {
                format.push_str(&brace[..2]);
                rest = &brace[2..];
                continue;
            }
            let end = brace.find('}').filter(|end| *end > 0);
            let Some(end) = end else {
                return Err(error(
                    "unmatched brace: write `{{` or `}}` for a brace in the name".into(),
                ));
            };
            let placeholder = &brace[1..end];
            let value = value(placeholder, literal.span()).ok_or_else(|| {
                error(format!(
                    "`{{{placeholder}}}` is not a placeholder: write a parameter or one of its \
                     fields, such as `{{id}}` or `{{order.id}}`"
                ))
            })?;
            format.push_str("{}");
            placeholders.push(Placeholder {
                text: placeholder.trim().to_owned(),
                value,
                segment: format.matches(':').count(),
            });
            rest = &brace[end + 1..];
        }
        format.push_str(rest);
        let format = LitStr::new(&format, literal.span());
        Ok(FormatTemplate {
            literal,
            format,
            placeholders,
        })
    }

    /// Returns the placeholder, if the template consists of nothing else.
    pub(crate) fn only_placeholder(&self) -> Option<&Placeholder> {
        let first = self.placeholders.first();
        first.filter(|_| self.format.value() == "{}")
    }

    /// Returns the first two placeholders without a `:` between them. Escaped values contain no
    /// `:`, so in any other template, different values give different names.
    pub(crate) fn unseparated(&self) -> Option<[&Placeholder; 2]> {
        let mut pairs = self.placeholders.windows(2).map(|it| [&it[0], &it[1]]);
        pairs.find(|[left, right]| left.segment == right.segment)
    }

    /// Reports a placeholder that is neither a parameter nor a constant. The compiler would also
    /// report it, but it would suggest replacing the whole template.
    pub(crate) fn check(&self, parameters: &[Ident]) -> Result<()> {
        for placeholder in &self.placeholders {
            let root = placeholder.root();
            let is_constant = !root.contains(char::is_lowercase);
            if is_constant || placeholder.is_parameter(parameters) {
                continue;
            }
            let parameters: Vec<String> = parameters.iter().map(Ident::to_string).collect();
            let hint = match closest(&root, parameters.iter().map(String::as_str)) {
                Some(parameter) => format!(": did you mean `{parameter}`?"),
                None if root == "self" => String::new(),
                None => format!("; for a field of a parameter, write `{{parameter.{root}}}`"),
            };
            let message = format!("the function has no parameter `{root}`{hint}");
            return Err(Error::new(self.literal.span(), message));
        }
        Ok(())
    }
}

/// Returns the expression for a placeholder, if it is a parameter or a field of one.
fn value(placeholder: &str, span: Span) -> Option<TokenStream> {
    let expression = syn::parse_str::<Expr>(placeholder).ok()?;
    is_field_path(&expression).then(|| respan(expression.into_token_stream(), span))
}

fn is_field_path(expression: &Expr) -> bool {
    match expression {
        Expr::Path(path) => path.path.get_ident().is_some(),
        Expr::Field(field) => is_field_path(&field.base),
        _ => false,
    }
}

/// Changes the span of the tokens, so that errors about them point to `span`.
pub(crate) fn respan(tokens: TokenStream, span: Span) -> TokenStream {
    tokens
        .into_iter()
        .map(|mut token| {
            token.set_span(token.span().located_at(span));
            token
        })
        .collect()
}
