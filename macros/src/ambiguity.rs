//! The templates that are refused, and the arguments that replace them.

use quote::ToTokens;
use syn::{Error, Ident, Result};

use crate::args::LockedArgs;
use crate::attribute::Attribute;
use crate::name::Name;
use crate::template::FormatTemplate;

/// Refuses a template that looks like another lock, or that gives two events the same result.
pub(crate) fn check(args: &LockedArgs, parameters: &[Ident]) -> Result<()> {
    const MOVES: &str = "That moves the lock if the value contains `:`, `%`, a brace or a control \
        character";

    let Name::Template(template) = &args.name else {
        return Ok(());
    };
    template.check(parameters)?;
    let is_once = args.attribute == Attribute::Once;
    let mut placeholders = template.placeholders.iter();
    let constant = placeholders.find(|it| !it.is_parameter(parameters));

    let (problem, remedy) = if let Some(only) = template.only_placeholder() {
        let problem = "a placeholder cannot be the whole name, because its value is escaped: \
            `a:b` would lock `a%3Ab`";
        let value = match constant {
            Some(_) => only.text.clone(),
            None => format!("{}.to_string()", only.text),
        };
        let remedy = format!("To lock the value as it is, write `{value}`.\n{MOVES}");
        (problem.to_owned(), remedy)
    } else if let Some(constant) = constant {
        let problem = format!(
            "`{{{}}}` is not a parameter, and a constant cannot be a placeholder, because its \
             value is escaped: `a:b` would become `a%3Ab`",
            constant.text
        );
        let remedy = format!("To use the value as it is, copy it into the template.\n{MOVES}");
        (problem, remedy)
    } else if let Some([left, right]) = template.unseparated().filter(|_| is_once) {
        let problem = format!(
            "`{{{}}}` and `{{{}}}` need a `:` between them, or calls with different values can \
             get the same name and the same result",
            left.text, right.text
        );
        let remedy = "If your values can give the same name, add the `:` instead.\nThat moves the \
            lock, so finished work runs again";
        (problem, remedy.to_owned())
    } else {
        return Ok(());
    };

    let caveat = if is_once && template.only_placeholder().is_none() {
        "`#[once]` does not check an expression, also not for empty values.\n"
    } else {
        ""
    };
    let message = format!(
        "{problem}\nTo keep the stored name, replace the template with:\n    {}\n{caveat}{remedy}: \
         see \"Moving locks\" in docs/stores.md",
        replacement(args, template)
    );
    Err(Error::new(template.literal.span(), message))
}

/// Returns the arguments that give the same name and the same metric name as `template`.
fn replacement(args: &LockedArgs, template: &FormatTemplate) -> String {
    let tenure = match &args.tenure {
        Some(path) => path.to_token_stream().to_string().replace(' ', ""),
        None => "tenure".to_owned(),
    };
    let values = template.placeholders.iter();
    let values = values.map(|it| format!("{tenure}::escape(&{})", it.text));
    let values = values.collect::<Vec<_>>().join(", ");
    let name = match template.only_placeholder() {
        Some(_) => values,
        None => format!("format!({:?}, {values})", template.format.value()),
    };
    match args.metric_name {
        Some(_) => name,
        None => format!("{name}, metric_name = {}", template.literal.token()),
    }
}
