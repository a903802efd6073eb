//! Replaces `${VARIABLE}` and `${VARIABLE:-default}` in the strings of a project file. `$${` stands
//! for a literal `${`.

/// A function that returns the value of the variable with a given name, or `None` if it is not set.
pub type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Why the variables in a string cannot be replaced.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidVariable {
    #[error("invalid variable; use ${{NAME}} or ${{NAME:-default}}, or $${{ for a literal ${{")]
    Syntax,
    #[error("the variable {0} is not set; set it, or give it a default as in ${{NAME:-default}}")]
    Unset(String),
}

/// Returns `text` with its variables replaced. Their values are not searched for further variables.
/// As in a shell, a default also replaces an empty value.
pub(super) fn substitute(text: &str, variables: Variables<'_>) -> Result<String, InvalidVariable> {
    let mut result = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        result.push_str(before);
        if before.ends_with('$') {
            result.push('{');
            rest = after;
            continue;
        }

        let (inner, after) = after.split_once('}').ok_or(InvalidVariable::Syntax)?;
        let (name, default) = match inner.split_once(":-") {
            Some((name, default)) => (name, Some(default)),
            None => (inner, None),
        };
        if !is_name(name) || inner.contains("${") {
            return Err(InvalidVariable::Syntax);
        }

        let value = variables(name);
        match (value.as_deref(), default) {
            (None | Some(""), Some(default)) => result.push_str(default),
            (Some(value), _) => result.push_str(value),
            (None, None) => return Err(InvalidVariable::Unset(name.to_owned())),
        }
        rest = after;
    }
    Ok(result + rest)
}

/// Escapes each `${` in `text`, so that [`substitute`] restores the text unchanged.
pub(super) fn escape(text: &str) -> String {
    text.replace("${", "$${")
}

/// Returns whether `text` is a valid variable name: letters, digits and underscores, not starting
/// with a digit.
fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| !first.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replaced(text: &str) -> Result<String, InvalidVariable> {
        let all = [("A", "a"), ("EMPTY", ""), ("NESTED", "${A}"), ("DOLLAR", "$")];
        let lookup = |name: &str| {
            all.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        };
        substitute(text, &lookup)
    }

    #[test]
    fn variables_are_replaced_once() {
        for (text, expected) in [
            ("é${A}-${A}}", "éa-a}"),
            ("$A $$ {A} $", "$A $$ {A} $"),
            ("${EMPTY}", ""),
            ("${A:-b} ${B:-b:-c} ${EMPTY:-e} ${B:-}", "a b:-c e "),
            ("${NESTED}", "${A}"),
            ("${DOLLAR}${A}", "$a"),
            ("$${A} $$${A} $${", "${A} $${A} ${"),
        ] {
            assert_eq!(replaced(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn unset_and_malformed_variables_are_rejected() {
        assert_eq!(replaced("${A}${B}"), Err(InvalidVariable::Unset("B".into())));
        for text in ["${", "${A", "${}", "${1}", "${A B}", "${A:b}", "${:-b}", "${B:-${A}}"] {
            assert_eq!(replaced(text), Err(InvalidVariable::Syntax), "{text}");
        }
    }

    #[test]
    fn escaped_text_is_restored() {
        for text in ["", "${A}", "$${A}", "$$${", "${${", "$", "{$}"] {
            assert_eq!(replaced(&escape(text)).unwrap(), text);
        }
    }
}
