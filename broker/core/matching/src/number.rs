//! Numbers in expressions. JSON has one number type and CEL has three, so each value is given one
//! canonical type: whole numbers within 64 bits are integers, and all others are doubles. Arithmetic
//! accepts any mix, and is exact while operands and result are integers.

use cel::common::ast::{LiteralValue, operators};
use cel::common::types::{self, CelDouble, CelInt, CelUInt};
use cel::common::value::{CowVal, Val};
use cel::{Env, ExecutionError};

/// A number in canonical form.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Number {
    Int(i64),
    /// Above the range of `Int`.
    UInt(u64),
    Double(f64),
}

impl From<i128> for Number {
    fn from(whole: i128) -> Self {
        // CEL compares an integer with a double by rounding it, so stay clear of the rounded limits.
        let beyond = || match whole < 0 {
            true => (whole as f64).min((i64::MIN as f64).next_down()),
            false => (whole as f64).max((u64::MAX as f64).next_up()),
        };
        let unsigned = |_| u64::try_from(whole).map_or_else(|_| Self::Double(beyond()), Self::UInt);
        i64::try_from(whole).map_or_else(unsigned, Self::Int)
    }
}

impl From<f64> for Number {
    fn from(double: f64) -> Self {
        let is_whole = double.fract() == 0.0 && double.abs() <= u64::MAX as f64;
        if is_whole { Self::from(double as i128) } else { Self::Double(double) }
    }
}

impl Number {
    /// Converts a parsed double. From 2^53 on, parsing rounds whole numbers, so it reads the digits
    /// from `text`, which is the number without its sign.
    pub(super) fn from_parsed<'t>(double: f64, text: impl FnOnce() -> Option<&'t str>) -> Self {
        let is_rounded = double.abs() >= (1_u64 << f64::MANTISSA_DIGITS) as f64;
        match is_rounded.then(text).flatten().and_then(parse_magnitude) {
            Some(magnitude) if double < 0.0 => Self::from(-magnitude),
            Some(magnitude) => Self::from(magnitude),
            None => Self::from(double),
        }
    }

    pub(super) fn from_value(value: &dyn Val) -> Option<Self> {
        let int = || Some(Self::Int(*value.downcast_ref::<CelInt>()?.inner()));
        let uint = || Some(i128::from(*value.downcast_ref::<CelUInt>()?.inner()).into());
        let double = || Some((*value.downcast_ref::<CelDouble>()?.inner()).into());
        int().or_else(uint).or_else(double)
    }

    pub(super) fn into_value<'v>(self) -> Box<dyn Val + 'v> {
        match self {
            Self::Int(number) => Box::new(CelInt::from(number)),
            Self::UInt(number) => Box::new(CelUInt::from(number)),
            Self::Double(number) => Box::new(CelDouble::from(number)),
        }
    }

    fn whole(self) -> Option<i128> {
        match self {
            Self::Int(number) => Some(number.into()),
            Self::UInt(number) => Some(number.into()),
            Self::Double(_) => None,
        }
    }

    pub(super) fn double(self) -> f64 {
        match self {
            Self::Int(number) => number as f64,
            Self::UInt(number) => number as f64,
            Self::Double(number) => number,
        }
    }
}

/// Parses an unsigned decimal such as `1.5e3` exactly; None if it is not whole, or too large.
fn parse_magnitude(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let digits = digits.trim_end_matches('0');
    let point = whole.len().checked_add_signed(exponent.parse().ok()?)?;
    let zeros = u32::try_from(point.checked_sub(digits.len())?).ok()?;
    digits.parse::<i128>().ok()?.checked_mul(10_i128.checked_pow(zeros)?)
}

/// Gives a numeric literal, which is spelled as `text`, its canonical type.
pub(super) fn canonicalize(literal: &mut LiteralValue, text: Option<&str>) {
    let number = match literal {
        LiteralValue::Double(double) => Number::from_parsed(*double.inner(), || text),
        LiteralValue::UInt(unsigned) => Number::from(i128::from(*unsigned.inner())),
        _ => return,
    };
    *literal = match number {
        Number::Int(number) => LiteralValue::Int(number.into()),
        Number::UInt(number) => LiteralValue::UInt(number.into()),
        Number::Double(number) => LiteralValue::Double(number.into()),
    };
}

pub(super) type Function =
    for<'b, 'v> fn(Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>, ExecutionError>;

/// The division in `int(a / b)` and `uint(a / b)`, whose quotient must not be rounded before it is truncated.
pub(super) const QUOTIENT: &str = "//";

/// CEL's operators, each with the name and the function that replace it. No expression can contain these names.
const OPERATORS: [(&str, &str, Function); 6] = [
    (operators::ADD, "+", |operands| calculate(&operands, i128::checked_add, |a, b| a + b)),
    (operators::SUBSTRACT, "-", |operands| calculate(&operands, i128::checked_sub, |a, b| a - b)),
    (operators::MULTIPLY, "*", |operands| calculate(&operands, i128::checked_mul, |a, b| a * b)),
    (operators::DIVIDE, "/", |operands| calculate(&operands, divide_evenly, |a, b| a / b)),
    (QUOTIENT, QUOTIENT, |operands| calculate(&operands, i128::checked_div, |a, b| a / b)),
    (operators::MODULO, "%", |operands| calculate(&operands, i128::checked_rem, |a, b| a % b)),
];

/// The name of the function that replaces an arithmetic operator.
pub(super) fn replacement(operator: &str) -> Option<&'static str> {
    OPERATORS.iter().find(|(known, ..)| *known == operator).map(|(_, name, _)| *name)
}

/// Declares the replacements for numbers only: added strings and lists could grow without limit.
pub(super) fn declare_operators(env: &mut Env) {
    let numeric = || [types::INT_TYPE, types::UINT_TYPE, types::DOUBLE_TYPE];
    for (_, name, function) in OPERATORS {
        let pairs = (0..3).flat_map(|shift| {
            let mut right = numeric();
            right.rotate_left(shift);
            numeric().into_iter().zip(right)
        });
        for (index, (left, right)) in pairs.enumerate() {
            env.add_overload(name, &format!("{name}{index}"), vec![left, right], function)
                .expect("each signature is declared once");
        }
    }
}

fn divide_evenly(dividend: i128, divisor: i128) -> Option<i128> {
    (dividend.checked_rem(divisor)? == 0).then(|| dividend / divisor)
}

fn calculate<'b, 'v>(
    operands: &[CowVal<'b, 'v>],
    exact: fn(i128, i128) -> Option<i128>,
    approximate: fn(f64, f64) -> f64,
) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let operand = |index: usize| Number::from_value(operands.get(index)?.as_ref());
    let (left, right) =
        operand(0).zip(operand(1)).ok_or(ExecutionError::MissingArgumentOrTarget)?;
    let whole = left.whole().zip(right.whole()).and_then(|(left, right)| exact(left, right));
    let result =
        whole.map_or_else(|| approximate(left.double(), right.double()).into(), Number::from);
    if !result.double().is_finite() {
        return Err(ExecutionError::function_error("arithmetic", "division by zero, or overflow"));
    }
    Ok(CowVal::Owned(result.into_value()))
}
