//! Lets `startsWith`, `endsWith` and `contains` test a key or header that is not UTF-8, which an
//! expression sees as bytes. The filters of gateways rely on that to have a result for any record.

use cel::common::types::{self, CelBool, CelBytes, CelString};
use cel::common::value::CowVal;
use cel::{Env, ExecutionError};

use crate::number::Function;

/// Adds the three functions for bytes to the CEL environment.
pub(super) fn declare_functions(env: &mut Env) {
    let functions: [(&str, Function); 3] = [
        ("startsWith", |operands| test(&operands, |text, part| text.starts_with(part))),
        ("endsWith", |operands| test(&operands, |text, part| text.ends_with(part))),
        ("contains", |operands| test(&operands, |text, part| text.contains(part))),
    ];
    for (name, function) in functions {
        let id = format!("bytes_{name}_string");
        env.add_member_overload(name, &id, types::BYTES_TYPE, vec![types::STRING_TYPE], function)
            .expect("each signature is declared once");
    }
}

/// Applies `holds` to the bytes in the first of the `operands`, as text, and to the second.
fn test<'b, 'v>(
    operands: &[CowVal<'b, 'v>],
    holds: fn(&str, &str) -> bool,
) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let bytes = operands[0].downcast_ref::<CelBytes<'_>>();
    let Some((bytes, part)) = bytes.zip(operands[1].downcast_ref::<CelString<'_>>()) else {
        return Err(ExecutionError::MissingArgumentOrTarget);
    };
    let text = String::from_utf8_lossy(bytes.inner());
    Ok(CowVal::owned(CelBool::from(holds(&text, part.inner()))))
}
