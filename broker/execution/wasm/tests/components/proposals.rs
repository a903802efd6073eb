//! A new module may use only the WebAssembly proposals that the SDKs need, and a stored one all
//! that the engine has.

use logmill_model::World;
use logmill_wasm::{Error, Origin, Runtime, Settings};

use crate::support::{component, consumer_text, limits, start};

/// A consumer with these items, whose `handle` runs `code`.
fn consumer_with(items: &str, code: &str) -> Vec<u8> {
    component("consumer-module", &consumer_text(items, &format!("{code} (i32.const 0)")))
}

/// Tests a function against a supertype of its type, and traps unless it matches. That takes a call
/// into the runtime, which aborted the process (RUSTSEC-2026-0570).
const SUBTYPES: (&str, &str) = (
    "(type $base (sub (func))) (type $derived (sub $base (func)))
     (func $f (type $derived)) (table $t 1 funcref) (elem (table $t) (i32.const 0) func $f)",
    "(if (i32.eqz (ref.test (ref $base) (table.get $t (i32.const 0)))) (then unreachable))",
);

#[test]
fn a_proposal_is_rejected_by_name_in_a_new_module_and_runs_in_a_stored_one() {
    let runtime = Runtime::new(Settings::default()).unwrap();
    let typed = "(type $t (func)) (func $f (type $t)) (elem declare func $f)";
    for (name, (items, code)) in [
        ("garbage collection", SUBTYPES),
        ("typed function references", (typed, "(call_ref $t (ref.func $f))")),
        ("tail calls", ("(func $a) (func $b (return_call $a))", "(call $b)")),
        ("memory64", ("(table i64 1 funcref)", "")),
        ("multiple memories", ("(memory 1)", "")),
        ("relaxed SIMD", ("", "(drop (i32x4.relaxed_trunc_f32x4_s (v128.const i64x2 0 0)))")),
    ] {
        let bytes = consumer_with(items, code);
        let error = runtime.compile(&bytes).unwrap_err();
        assert!(matches!(error, Error::Proposal(_)), "{error}");
        assert!(error.to_string().contains(&format!("proposal {name}")), "{error}");

        let stored = runtime.compile_as(Origin::Stored, &bytes).unwrap();
        let handled = start(&stored, World::Consumer, limits()).unwrap().handle();
        assert!(handled.is_ok(), "{name}: {handled:?}");
    }
}

#[test]
fn a_new_module_may_use_what_the_toolchains_of_the_sdks_emit() {
    let items = "(table $t 1 funcref)
        (global i32 (i32.add (i32.const 1) (i32.const 2)))
        (func $pair (result i32 i32) (i32.const 1) (i32.const 2))";
    let code = "(call $pair) (drop) (drop)
        (memory.copy (i32.const 64) (i32.const 512) (i32.const 8))
        (table.set $t (i32.const 0) (ref.null func))
        (drop (i32.extend8_s (i32.trunc_sat_f32_s (f32.const 1))))
        (drop (i32x4.splat (i32.const 1)))";
    crate::compiled(&consumer_with(items, code));
}
