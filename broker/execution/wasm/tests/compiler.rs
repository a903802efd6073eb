//! A module that takes too much time or memory to compile kills the compiler process, not the
//! broker. This binary is re-executed as that process, so it uses its own test harness.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[expect(dead_code, reason = "shared with the other test binary")]
#[path = "components/support.rs"]
mod support;

use std::process::ExitCode;

use libtest_mimic::{Arguments, Trial};
use logmill_model::World;
use logmill_wasm::{Error, Origin, Runtime, Settings, run_if_compiler_process};
use support::{component, consumer, consumer_text, limits, start};

fn main() -> ExitCode {
    if let Some(code) = run_if_compiler_process(std::env::args_os()) {
        return code;
    }
    let tests = vec![
        test("a_module_compiled_in_a_subprocess_runs", a_module_compiled_in_a_subprocess_runs),
        test(
            "code_that_the_compiler_rejects_is_invalid",
            code_that_the_compiler_rejects_is_invalid,
        ),
        test("only_a_stored_module_may_use_tail_calls", only_a_stored_module_may_use_tail_calls),
        test("a_compile_bomb_is_rejected", a_compile_bomb_is_rejected),
    ];
    libtest_mimic::run(&Arguments::from_args(), tests).exit_code()
}

fn test(name: &str, run: fn(&Runtime)) -> Trial {
    Trial::test(name, move || {
        run(&Runtime::new(Settings { compile_in_subprocess: true, ..Settings::default() })?);
        Ok(())
    })
}

fn a_module_compiled_in_a_subprocess_runs(runtime: &Runtime) {
    let module = runtime.compile(&consumer("(i32.const 0)")).unwrap();
    assert_ne!(module.description().compile_ms, 0);
    assert!(start(&module, World::Consumer, limits()).unwrap().handle().is_ok());
}

fn code_that_the_compiler_rejects_is_invalid(runtime: &Runtime) {
    let mut bytes = consumer("(i32.add (i32.const 0) (i32.const 1))");
    // Replace `i32.add` by `i64.add`, which has other operand types.
    let add = [0x41, 0, 0x41, 1, 0x6a];
    let at = bytes.windows(add.len()).position(|window| window == add).unwrap();
    bytes[at + 4] = 0x7c;
    let error = runtime.compile(&bytes).unwrap_err();
    assert!(matches!(error, Error::Invalid(_)), "{error}");
    assert!(error.to_string().contains("type mismatch"), "{error}");
}

fn only_a_stored_module_may_use_tail_calls(runtime: &Runtime) {
    let text = consumer_text("(func $a) (func (return_call $a))", "(i32.const 0)");
    let bytes = component("consumer-module", &text);
    let error = runtime.compile(&bytes).unwrap_err();
    assert!(matches!(&error, Error::Proposal(name) if name == "tail calls"), "{error}");
    runtime.compile_as(Origin::Stored, &bytes).unwrap();
}

/// Half a megabyte with ten thousand variables that are live through forty thousand branches.
fn a_compile_bomb_is_rejected(runtime: &Runtime) {
    let variables = 10_000;
    let branch = |n: usize| {
        let to = n % variables;
        let from = n * 7 % variables;
        format!(
            "(if (local.get $p) (then (local.set $v{to} (i64.add (local.get $v{from}) (i64.const 1)))))"
        )
    };
    let locals: String = (0..variables).map(|n| format!("(local $v{n} i64)")).collect();
    let branches: String = (0..40_000).map(branch).collect();
    let function = format!("(func $bomb (param $p i32) {locals} {branches})");
    let bytes = component("consumer-module", &consumer_text(&function, "(i32.const 0)"));
    let error = runtime.compile(&bytes).unwrap_err();
    assert!(matches!(error, Error::TooComplex { .. }), "{error}");
    assert!(runtime.compile(&consumer("(i32.const 0)")).is_ok(), "the next one compiles");
}
