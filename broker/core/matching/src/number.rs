//! Numbers in expressions. JSON has one number type and CEL has three, so each value is given one
//! canonical type: whole numbers within 64 bits are integers, and all others are doubles.
//! Arithmetic accepts any mix, and is exact while operands and result are integers.

use cel::common::ast::{LiteralValue, operators};
use cel::common::types::{self, CelDouble, CelInt, CelUInt};
use cel::common::value::{CowVal, Val};
use cel::{Env, ExecutionError};

/// A number in canonical form.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Number {
    Int(i64),
    /// An integer above the range of `Int`.
    UInt(u64),
    /// A number with a fraction, or an integer beyond 64 bits.
    Double(f64),
}

impl From<i128> for Number {
    fn from(whole: i128) -> Self {
        if let Ok(number) = i64::try_from(whole) {
            return Self::Int(number);
        }
        if let Ok(number) = u64::try_from(whole) {
            return Self::UInt(number);
        }
        // CEL compares an integer with a double by rounding it, so stay clear of the rounded
        // limits.
        if whole < 0 {
            Self::Double((whole as f64).min((i64::MIN as f64).next_down()))
        } else {
            Self::Double((whole as f64).max((u64::MAX as f64).next_up()))
        }
    }
}

impl From<f64> for Number {
    fn from(double: f64) -> Self {
        let is_whole = double.fract() == 0.0 && double.abs() <= u64::MAX as f64;
        if is_whole { Self::from(double as i128) } else { Self::Double(double) }
    }
}

impl Number {
    /// Converts a number that was parsed as `double`. From 2^53 on, parsing rounds whole numbers,
    /// so this then reads the exact digits from `text`, which returns the number's source without
    /// its sign.
    pub(super) fn from_parsed<'t>(double: f64, text: impl FnOnce() -> Option<&'t str>) -> Self {
        let is_rounded = double.abs() >= (1_u64 << f64::MANTISSA_DIGITS) as f64;
        let exact = if is_rounded { text().and_then(parse_magnitude) } else { None };
        match exact {
            Some(magnitude) if double < 0.0 => Self::from(-magnitude),
            Some(magnitude) => Self::from(magnitude),
            None => Self::from(double),
        }
    }

    /// Converts a CEL value to its canonical number, or returns `None` if it is not a number.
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

    /// Returns the exact value of an integer, and `None` for a double.
    fn whole(self) -> Option<i128> {
        match self {
            Self::Int(number) => Some(number.into()),
            Self::UInt(number) => Some(number.into()),
            Self::Double(_) => None,
        }
    }

    /// Returns the nearest double.
    pub(super) fn double(self) -> f64 {
        match self {
            Self::Int(number) => number as f64,
            Self::UInt(number) => number as f64,
            Self::Double(number) => number,
        }
    }
}

/// Parses an unsigned decimal such as `1.5e3` exactly. Returns `None` if it is not a whole number,
/// or too large.
fn parse_magnitude(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let digits = digits.trim_end_matches('0');
    let point = whole.len().checked_add_signed(exponent.parse().ok()?)?;
    let zeros = u32::try_from(point.checked_sub(digits.len())?).ok()?;
    digits.parse::<i128>().ok()?.checked_mul(10_i128.checked_pow(zeros)?)
}

/// Gives a numeric `literal` of an expression its canonical type. `text` is its source, if known.
/// Any other literal stays unchanged.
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

/// The implementation of a CEL function, which gets its evaluated operands.
pub(super) type Function =
    for<'b, 'v> fn(Vec<CowVal<'b, 'v>>) -> Result<CowVal<'b, 'v>, ExecutionError>;

/// The name of the function for the division in `int(a / b)` and `uint(a / b)`, whose quotient must
/// not be rounded before it is truncated.
pub(super) const QUOTIENT: &str = "//";

/// CEL's arithmetic operators, each with the name and the implementation of the function that
/// replaces it. No expression can call these names directly.
const OPERATORS: [(&str, &str, Function); 6] = [
    (operators::ADD, "+", |operands| calculate(&operands, i128::checked_add, |a, b| a + b)),
    (operators::SUBSTRACT, "-", |operands| calculate(&operands, i128::checked_sub, |a, b| a - b)),
    (operators::MULTIPLY, "*", |operands| calculate(&operands, i128::checked_mul, |a, b| a * b)),
    (operators::DIVIDE, "/", |operands| calculate(&operands, divide_evenly, |a, b| a / b)),
    (QUOTIENT, QUOTIENT, |operands| calculate(&operands, i128::checked_div, |a, b| a / b)),
    (operators::MODULO, "%", |operands| calculate(&operands, i128::checked_rem, |a, b| a % b)),
];

/// Returns the name of the function that replaces `operator`, or `None` if that is not arithmetic.
pub(super) fn replacement(operator: &str) -> Option<&'static str> {
    OPERATORS.iter().find(|(known, ..)| *known == operator).map(|(_, name, _)| *name)
}

/// Adds the replacements of the arithmetic operators to the CEL environment, for each pair of
/// numeric types. They accept nothing else, since added strings and lists could grow without limit.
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

/// Divides two integers if the quotient is whole. Returns `None` otherwise, or for a division by
/// zero.
fn divide_evenly(dividend: i128, divisor: i128) -> Option<i128> {
    (dividend.checked_rem(divisor)? == 0).then(|| dividend / divisor)
}

/// Applies an arithmetic operator to two numbers: `exact` if both are integers and it has a result,
/// and `approximate` on doubles otherwise. Fails if the result is not finite.
fn calculate<'b, 'v>(
    operands: &[CowVal<'b, 'v>],
    exact: fn(i128, i128) -> Option<i128>,
    approximate: fn(f64, f64) -> f64,
) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let operand = |index: usize| Number::from_value(operands.get(index)?.as_ref());
    let (Some(left), Some(right)) = (operand(0), operand(1)) else {
        return Err(ExecutionError::MissingArgumentOrTarget);
    };

    let whole = left.whole().zip(right.whole()).and_then(|(left, right)| exact(left, right));
    let result = match whole {
        Some(whole) => Number::from(whole),
        None => Number::from(approximate(left.double(), right.double())),
    };
    if !result.double().is_finite() {
        return Err(ExecutionError::function_error("arithmetic", "division by zero, or overflow"));
    }
    Ok(CowVal::Owned(result.into_value()))
}
