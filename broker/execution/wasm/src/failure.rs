//! Builds the [`Failure`] that describes why a call of a module failed.
//!
//! The *guest* is the module's code. A failure either keeps its instance, or the instance is *lost*
//! and must be replaced, as after a trap. The failure's *detail* is the text that users see, for
//! example in a dead letter.

use logmill_model::limits::DETAIL_BYTES_MAX;
use logmill_model::{Failure, FailureReason};
use wasmtime::{Trap, WasmBacktrace};
use wasmtime_wasi::I32Exit;

use crate::budget::Budget;
use crate::lines::SharedLines;

/// Maximum number of guest stack frames in the detail.
const FRAMES_SHOWN: usize = 3;
/// Maximum length of a function's name, in bytes.
const FRAME_BYTES_MAX: usize = 100;
/// The function through which a Python module calls the host.
const PYTHON_HOST_CALL: &str = "componentize_py_runtime::__pyfunction_call_import";

/// Builds the failure for a guest that returned the error `text`. If it was denied memory earlier,
/// that is reported as the cause, and the instance is lost, since its memory stays full.
pub(crate) fn returned(text: &str, budget: &Budget) -> Failure {
    match budget.denial() {
        Some(denial) => lost(FailureReason::Memory, format!("{denial}; {text}")),
        None => {
            Failure { reason: FailureReason::Error, detail: reason(text), instance_lost: false }
        }
    }
}

/// Builds the failure for a call that `error` has stopped: a trap, an exceeded limit, or a failure
/// that a host function raised. The detail includes the guest's innermost functions, and for a
/// trap, its panic message or last warnings.
pub(crate) fn stopped(error: &wasmtime::Error, budget: &Budget, lines: &SharedLines) -> Failure {
    let frames = frames(error);
    if let Some(failure) = error.downcast_ref::<Failure>() {
        return lost(failure.reason, format!("{}{frames}", failure.detail));
    }
    if let Some(denial) = budget.denial() {
        return lost(FailureReason::Memory, format!("{denial}{frames}"));
    }

    // wasmtime has no type for this error; a test checks its text.
    let cause = error.root_cause().to_string();
    if cause.contains("fuel allocated for hostcalls has been exhausted") {
        let failure = out_of_fuel();
        return lost(failure.reason, format!("{}{frames}", failure.detail));
    }

    if matches!(error.downcast_ref::<Trap>(), Some(Trap::UnreachableCodeReached))
        && let Some(panic) = lines.lock().last_panic()
    {
        return lost(FailureReason::Trap, format!("{panic}{frames}"));
    }

    let what = match (error.downcast_ref::<Trap>(), error.downcast_ref::<I32Exit>()) {
        (Some(trap), _) => trap_text(*trap),
        (_, Some(I32Exit(status))) => format!("called exit with status {status}"),
        _ => cause,
    };
    let mut detail = format!("{what}{frames}");
    let warnings = lines.lock().last_warnings();
    if !warnings.is_empty() {
        detail.push_str("; it last logged: ");
        detail.push_str(&warnings);
    }
    lost(FailureReason::Trap, detail)
}

/// The failure for a guest that passes a value which would take too much memory in the host.
/// Wasmtime calls that allowance *hostcall fuel*.
pub(crate) fn out_of_fuel() -> Failure {
    lost(FailureReason::OutputLimit, "passed more than its limit of output at once".to_owned())
}

/// The failure for a guest that violates the contract of an interface.
pub(crate) fn misuse(detail: impl Into<String>) -> Failure {
    lost(FailureReason::Trap, detail.into())
}

/// The failure for a guest that blocks on an event that can never occur.
pub(crate) fn waits_forever() -> Failure {
    lost(FailureReason::Deadline, "blocked on an event that can never occur".to_owned())
}

/// Builds a failure after which the instance is lost, or was never started. Truncates `detail` to
/// the size that a dead letter stores.
pub(crate) fn lost(reason: FailureReason, mut detail: String) -> Failure {
    detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
    Failure { reason, detail, instance_lost: true }
}

fn trap_text(trap: Trap) -> String {
    match trap {
        Trap::UnreachableCodeReached => {
            "trapped: `unreachable` executed (likely a panic)".to_owned()
        }
        Trap::StackOverflow => {
            "trapped: call stack exhausted (likely infinite recursion)".to_owned()
        }
        other => other.to_string().replacen("wasm trap: ", "trapped: ", 1),
    }
}

/// Formats the guest's innermost stack frames as `, in a, called by b`, preferably without those of
/// its language or SDK. Returns an empty string if the module has no function names.
fn frames(error: &wasmtime::Error) -> String {
    let Some(backtrace) = error.downcast_ref::<WasmBacktrace>() else { return String::new() };
    let names: Vec<_> = backtrace
        .frames()
        .iter()
        .filter_map(|frame| frame.func_name())
        .map(|name| format!("{:#}", rustc_demangle::demangle(name)))
        .collect();
    // The frames of an interpreter that calls the host do not show which code it was running.
    if names.iter().take(FRAMES_SHOWN).any(|name| name.starts_with(PYTHON_HOST_CALL)) {
        return String::new();
    }
    let own: Vec<_> = names
        .iter()
        .filter(|name| !is_runtime(name))
        .take(FRAMES_SHOWN)
        .map(|name| short(name))
        .collect();
    if !own.is_empty() {
        return format!(", in {}", own.join(", called by "));
    }
    match names.first() {
        Some(name) => format!(", in {}", short(name)),
        None => String::new(),
    }
}

/// Truncates a function's name to [`FRAME_BYTES_MAX`].
fn short(name: &str) -> &str {
    &name[..name.floor_char_boundary(FRAME_BYTES_MAX)]
}

/// Whether a function belongs to the language or the SDK, not to the module.
fn is_runtime(name: &str) -> bool {
    const RUNTIME: [&str; 8] = [
        "core::",
        "std::",
        "alloc::",
        "__rust",
        "rust_",
        "abort",
        "logmill_module::",
        "wit_bindgen::",
    ];
    let name = name.trim_start_matches('<');
    RUNTIME.iter().any(|prefix| name.starts_with(prefix)) || name.contains('#')
}

/// Truncates a reason to the size that a dead letter stores.
pub(crate) fn reason(text: &str) -> String {
    text[..text.floor_char_boundary(DETAIL_BYTES_MAX)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_frames_are_distinguished_from_module_frames() {
        for runtime in [
            "core::panicking::panic_fmt",
            "<alloc::vec::Vec<T> as alloc::vec::spec_from_iter::SpecFromIter<T,I>>::from_iter",
            "__rustc::rust_begin_unwind",
            "<logmill_module::guest::Instance<triage::Triage>>::call",
            "logmill:module/consumer@1.0.0#handle",
        ] {
            assert!(is_runtime(runtime), "{runtime}");
        }
        for own in ["triage::handle", "<triage::Triage>::label", "_PyEval_EvalFrameDefault"] {
            assert!(!is_runtime(own), "{own}");
        }
    }
}
