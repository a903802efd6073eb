//! Translates the [filter of a
//! subscription](https://cloud.google.com/pubsub/docs/subscription-message-filter) to the Common
//! Expression Language (CEL), in which the broker evaluates conditions on records.
//!
//! Each parser here consumes a part of the filter, and returns the CEL source for it. A message's
//! attributes are the record's `headers`. A comparison with a missing attribute is false, and its
//! negation is true.

use winnow::Parser as _;
use winnow::ascii::{multispace0, take_escaped};
use winnow::combinator::{alt, delimited, not, opt, preceded, repeat, terminated};
use winnow::error::ContextError;
use winnow::token::{any, none_of, one_of, take_while};

use crate::error::{Error, Result};
use crate::limits::{FILTER_BYTES_MAX, FILTER_GROUPS_MAX};

/// The CEL source for a parsed part of a filter.
type Parsed = winnow::Result<String>;

/// Translates a Pub/Sub filter to a CEL expression. Fails if the filter is malformed, too long or
/// too deeply nested.
pub(crate) fn to_cel(filter: &str) -> Result<String> {
    if filter.len() > FILTER_BYTES_MAX || filter.matches('(').count() > FILTER_GROUPS_MAX {
        return Err(Error::invalid(format!(
            "a filter has at most {FILTER_BYTES_MAX} bytes and {FILTER_GROUPS_MAX} parentheses"
        )));
    }
    terminated(expression, multispace0).parse(filter).map_err(|error| {
        Error::invalid(format!(
            "Invalid filter expression at byte {}. Combine attributes:KEY, attributes.KEY = \"TEXT\", != and \
             hasPrefix(attributes.KEY, \"TEXT\") with NOT, and with either AND or OR within each parenthesis.",
            error.offset()
        ))
    })
}

/// Whether `character` may be part of an attribute name that is not in quotes.
fn is_name(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '-')
}

/// Matches `text` after any whitespace.
fn symbol<'a>(text: &'static str) -> impl winnow::Parser<&'a str, &'a str, ContextError> {
    preceded(multispace0, text)
}

/// Matches `text` after any whitespace, unless it is only the start of a longer name.
fn keyword<'a>(text: &'static str) -> impl winnow::Parser<&'a str, &'a str, ContextError> {
    terminated(symbol(text), not(one_of(is_name)))
}

/// Parses one or more terms that are joined by only `AND` or by only `OR`.
fn expression(input: &mut &str) -> Parsed {
    let first = term(input)?;
    for (word, operator) in [("AND", " && "), ("OR", " || ")] {
        let rest: Vec<_> = repeat(0.., preceded(keyword(word), term)).parse_next(input)?;
        if !rest.is_empty() {
            return Ok(format!("({first}{operator}{})", rest.join(operator)));
        }
    }
    Ok(first)
}

/// Parses an optionally negated condition on one attribute, or an expression in parentheses. The
/// resulting CEL is in parentheses.
fn term(input: &mut &str) -> Parsed {
    let is_negated = opt(alt((keyword("NOT"), symbol("-")))).parse_next(input)?.is_some();
    let attribute = || preceded((keyword("attributes"), symbol(".")), name);
    let has = |name: &str, test: String| format!("({name} in headers && headers[{name}]{test})");
    let condition = alt((
        delimited(symbol("("), expression, symbol(")")),
        preceded((keyword("attributes"), symbol(":")), name)
            .map(|name| format!("({name} in headers)")),
        (attribute(), alt((symbol("="), symbol("!="))), string).map(|(name, operator, text)| {
            let equals = has(&name, format!(" == {text}"));
            if operator == "=" { equals } else { format!("(!{equals})") }
        }),
        (keyword("hasPrefix"), symbol("("), attribute(), symbol(","), string, symbol(")"))
            .map(|(_, _, name, _, text, _)| has(&name, format!(".startsWith({text})"))),
    ))
    .parse_next(input)?;
    Ok(if is_negated { format!("(!{condition})") } else { condition })
}

/// Parses the name of an attribute, with or without quotes, and returns it as a CEL string literal.
fn name(input: &mut &str) -> Parsed {
    let bare = preceded(multispace0, take_while(1.., is_name)).map(|name| format!("\"{name}\""));
    alt((bare, string)).parse_next(input)
}

/// Parses a string literal with the escapes of JSON, and returns it as a CEL string literal. CEL
/// has all those escapes.
fn string(input: &mut &str) -> Parsed {
    let quoted = ('"', take_escaped(none_of(['"', '\\']), '\\', any), '"').take();
    preceded(multispace0, quoted)
        .verify_map(|literal| serde_json::from_str::<String>(literal).ok())
        .map(|text| serde_json::Value::from(text).to_string())
        .parse_next(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_comparison_is_guarded() {
        for (filter, cel) in [
            ("attributes:a", r#"("a" in headers)"#),
            (r#" NOT attributes:"a.b" "#, r#"(!("a.b" in headers))"#),
            (r#"attributes.a != "\u307F\"""#, r#"(!("a" in headers && headers["a"] == "み\""))"#),
            (
                r#"-hasPrefix(attributes.a,"") OR (attributes:b AND attributes:c)"#,
                r#"((!("a" in headers && headers["a"].startsWith(""))) || (("b" in headers) && ("c" in headers)))"#,
            ),
        ] {
            assert_eq!(to_cel(filter).unwrap(), cel);
        }
    }

    #[test]
    fn anything_else_is_rejected() {
        for filter in [
            "attributes:a AND attributes:b OR attributes:c",
            "attributes:a and attributes:b",
            "attributes:a AND",
            "NOTattributes:a",
            "attributes.a = b",
            r#"attributes.a = "b" || true"#,
            r#"data = "b""#,
            &"(".repeat(200),
            &format!("attributes:{}", "a".repeat(256)),
        ] {
            assert!(to_cel(filter).is_err(), "{filter}");
        }
    }
}
