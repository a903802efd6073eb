//! Unusable components are rejected, each with a specific error.

use crate::runtime;
use crate::support::{
    component, component_with, consumer, consumer_text, importing_text, limits, start,
};
use logmill_model::World;
use logmill_wasm::Error;

fn rejected(bytes: &[u8]) -> Error {
    runtime().compile(bytes).expect_err("it should have been rejected")
}

fn text(text: &str) -> Vec<u8> {
    wat::parse_str(text).unwrap()
}

#[test]
fn a_components_exports_are_its_worlds() {
    let module = runtime().compile(&consumer("(i32.const 0)")).unwrap();
    let description = module.description();
    assert_eq!(description.worlds, [World::Consumer]);
    assert!(!description.is_stream);
    let log = "logmill:module/host@1.0.0".to_owned();
    assert!(description.imports.contains(&log), "{description:?}");
    assert_eq!(description.bytes, consumer("(i32.const 0)").len() as u64);
    assert_ne!(description.compile_ms, 0);
}

#[test]
fn bytes_that_are_not_wasm_are_described() {
    for (bytes, looks_like) in [
        (&b""[..], "the file is empty"),
        (b"hello there\nyou", "it looks like text that begins with \"hello there\""),
        (b"{\"a\": \"\xc3\xa9\"}", "it looks like text that begins with"),
        (b"\x7fELF\x02\x01", "it looks like a native program for Linux"),
        (b"\x1f\x8b\x08", "it looks like gzip-compressed data"),
        (b"(component)", "it looks like WebAssembly in its text form"),
        (b"(module)", "it looks like WebAssembly in its text form"),
        (b"\x00\x01\x02\xff", "it begins with the bytes 00 01 02 ff"),
    ] {
        let Error::NotWasm { looks_like: actual } = rejected(bytes) else { panic!("{bytes:?}") };
        assert!(actual.contains(looks_like), "{actual:?} / {looks_like:?}");
    }
}

#[test]
fn a_core_module_is_rejected() {
    let error = rejected(&text("(module)"));
    assert!(matches!(error, Error::CoreModule), "{error}");
    assert!(error.to_string().contains("logmill module build"), "{error}");
}

#[test]
fn a_component_without_a_known_export_is_rejected_with_both_lists() {
    let error = rejected(&text("(component)"));
    assert!(matches!(error, Error::NoKnownExport { .. }), "{error}");
    assert!(error.to_string().contains("exports nothing"), "{error}");
    assert!(error.to_string().contains("logmill:module/router@1.0.0"), "{error}");
    let other = text(
        r#"(component (instance $i) (export "other:package/thing@1.0.0" (instance $i)) (export "plain" (instance $i)))"#,
    );
    let error = rejected(&other);
    assert!(error.to_string().contains("other:package/thing@1.0.0, plain"), "{error}");
}

#[test]
fn an_older_component_is_rejected_with_a_hint_to_rebuild() {
    let error = rejected(&text(
        r#"(component (import "logmill:module/log@0.1.1" (instance)) (instance $i)
            (export "logmill:module/consumer@0.1.1" (instance $i)))"#,
    ));
    assert!(matches!(error, Error::OutdatedVersion { .. }), "{error}");
    assert!(error.to_string().contains("@0.1.1"), "{error}");
    assert!(error.to_string().contains("rebuild it"), "{error}");
}

#[test]
fn a_newer_component_is_rejected_with_a_hint_to_upgrade() {
    let error = rejected(&text(
        r#"(component (instance $i) (export "logmill:module/consumer@1.1.0" (instance $i)))"#,
    ));
    assert!(matches!(error, Error::UnknownVersion { .. }), "{error}");
    assert!(error.to_string().contains("consumer@1.1.0"), "{error}");
    assert!(error.to_string().contains("upgrade the broker"), "{error}");
}

#[test]
fn an_import_that_is_not_granted_is_named() {
    for import in [
        "wasi:http/outgoing-handler@0.2.0",
        "wasi:clocks/wall-clock@0.3.0",
        "logmill:module/secrets@1.0.0",
        "acme:things/network@1.0.0",
        "anything",
    ] {
        let bytes = text(&format!(
            r#"(component (import "{import}" (instance)) (instance $i)
                (export "logmill:module/consumer@1.0.0" (instance $i)))"#
        ));
        let error = rejected(&bytes);
        let Error::NotGranted { import: named, .. } = &error else { panic!("{error}") };
        assert_eq!(named, import);
    }
    let function = text(
        r#"(component (import "wasi" (func)) (instance $i)
            (export "logmill:module/consumer@1.0.0" (instance $i)))"#,
    );
    assert!(matches!(rejected(&function), Error::NotGranted { .. }));
}

#[test]
fn only_consumers_may_use_state() {
    for import in ["lane-state", "idempotency", "http", "keyed-state"] {
        for world in [World::Router, World::Filter] {
            let bytes = text(&format!(
                r#"(component (import "logmill:module/{import}@1.0.0" (instance)) (instance $i)
                    (export "logmill:module/consumer@1.0.0" (instance $i))
                    (export "logmill:module/{world}@1.0.0" (instance $i)))"#
            ));
            let error = rejected(&bytes);
            let Error::OnlyForConsumers { world: named, .. } = &error else { panic!("{error}") };
            assert_eq!(*named, world);
            assert!(error.to_string().contains(import), "{error}");
        }
    }
}

#[test]
fn an_export_of_other_types_is_a_mismatch() {
    let bytes = text(
        r#"(component
            (core module $m (func (export "f") (result i32) (i32.const 0)))
            (core instance $c (instantiate $m))
            (func $f (result u32) (canon lift (core func $c "f")))
            (instance $i (export "init" (func $f)) (export "handle" (func $f)))
            (export "logmill:module/consumer@1.0.0" (instance $i)))"#,
    );
    let error = runtime().compile(&bytes).unwrap_err();
    assert!(matches!(error, Error::Mismatch(_)), "{error}");
    let empty =
        text(r#"(component (instance $i) (export "logmill:module/consumer@1.0.0" (instance $i)))"#);
    let error = runtime().compile(&empty).unwrap_err();
    assert!(matches!(error, Error::Mismatch(_)), "{error}");
}

#[test]
fn an_import_of_other_types_is_a_mismatch() {
    let bytes = text(
        r#"(component
            (import "logmill:module/host@1.0.0" (instance (export "now" (func (result string)))))
            (instance $i) (export "logmill:module/consumer@1.0.0" (instance $i)))"#,
    );
    let error = runtime().compile(&bytes).unwrap_err();
    assert!(matches!(error, Error::Mismatch(_)), "{error}");
}

#[test]
fn all_patch_versions_are_accepted() {
    let current = consumer("(drop (call $now)) (i32.const 0)");
    let from = b"@1.0.0";
    for patch in *b"07" {
        let mut bytes = current.clone();
        for (at, _) in current.windows(from.len()).enumerate().filter(|(_, window)| window == from)
        {
            bytes[at + from.len() - 1] = patch;
        }
        let module = runtime().compile(&bytes).unwrap();
        assert_eq!(module.description().worlds, [World::Consumer]);
        let clock = format!("logmill:module/host@1.0.{}", char::from(patch));
        assert!(module.description().imports.contains(&clock), "{module:?}");
        let mut guest = start(&module, World::Consumer, limits()).unwrap();
        assert!(!guest.instance.supports_batches());
        assert!(guest.handle().is_ok());
    }
}

/// The name of an interface with its package and version.
fn qualified(name: &str) -> String {
    if name.starts_with("batch-") {
        format!("logmill:batch/{name}@0.1.0")
    } else {
        format!("logmill:module/{name}@1.0.0")
    }
}

/// A component with empty interfaces of these names.
fn surface(imports: &[&str], exports: &[&str]) -> Vec<u8> {
    let mut items = String::from("(instance $i)");
    for name in imports {
        items += &format!(r#"(import "{}" (instance))"#, qualified(name));
    }
    for name in exports {
        items += &format!(r#"(export "{}" (instance $i))"#, qualified(name));
    }
    text(&format!("(component {items})"))
}

#[test]
fn an_interface_without_its_counterpart_is_rejected() {
    for (bytes, expected) in [
        (
            surface(&["keyed-state"], &["consumer"]),
            "imports `keyed-state`, but does not export `timers`",
        ),
        (surface(&[], &["router", "timers"]), "exports `timers`, but does not export `consumer`"),
        (
            surface(&["batch-source"], &["filter", "batch-handler"]),
            "exports `batch-handler`, but does not export `consumer`",
        ),
        (
            surface(&[], &["consumer", "batch-handler"]),
            "exports `batch-handler`, but does not import `batch-source`",
        ),
        (
            surface(&["batch-source"], &["consumer"]),
            "imports `batch-source`, but does not export `batch-handler`",
        ),
        (surface(&[], &["timers"]), "timers@1.0.0, but none of logmill:module/consumer"),
        (
            surface(&["batch-source"], &["batch-handler"]),
            "batch-handler@0.1.0, but none of logmill:module/consumer",
        ),
    ] {
        let error = rejected(&bytes).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn timers_of_another_version_are_not_ignored() {
    let error = rejected(&text(
        r#"(component (instance $i)
            (export "logmill:module/consumer@1.0.0" (instance $i))
            (export "logmill:module/timers@2.0.0" (instance $i)))"#,
    ));
    assert!(matches!(error, Error::UnknownVersion { .. }), "{error}");
}

/// The exports are built under other names of the same length, and then renamed.
#[test]
fn an_optional_export_of_other_types_is_a_mismatch() {
    let settle = r#"(import "logmill:batch/batch-source@0.1.0" "settle"
        (func (param i32 i32 i32)))"#;
    for (name, function, import, imports) in [
        ("timers", "on-timer", "", ""),
        ("batch-handler", "handle-batch", "import logmill:batch/batch-source@0.1.0;", settle),
    ] {
        let real = qualified(name);
        let alias = "x".repeat(real.len());
        let world = format!(
            "include logmill:module/consumer-module@1.0.0; {import}
             export {alias}: interface {{ {function}: func(); }}"
        );
        let export = format!(r#"(func (export "{alias}#{function}"))"#);
        let mut bytes = component_with(&world, &importing_text(imports, &export, "(i32.const 0)"));
        for at in 0..=bytes.len() - real.len() {
            if bytes[at..].starts_with(alias.as_bytes()) {
                bytes[at..][..real.len()].copy_from_slice(real.as_bytes());
            }
        }
        let error = rejected(&bytes);
        assert!(matches!(error, Error::Mismatch(_)), "{error}");
    }
}

#[test]
fn a_truncated_component_is_invalid() {
    let whole = consumer("(i32.const 0)");
    for length in (4..whole.len()).step_by(97) {
        let error = rejected(&whole[..length]);
        assert!(
            matches!(error, Error::Invalid(_) | Error::NoKnownExport { .. } | Error::CoreModule),
            "{length}: {error}"
        );
    }
    assert!(matches!(rejected(b"\0asm\x07\0\0\0"), Error::Invalid(_)));
    // No damaged byte may cause a panic.
    let mut damaged = whole.clone();
    // The shared one compiles one component at a time, so the other tests would wait.
    let runtime = logmill_wasm::Runtime::new(Default::default()).unwrap();
    for at in (8..whole.len()).step_by(5) {
        damaged[at] ^= 0x55;
        let _ = runtime.compile(&damaged);
        damaged[at] = whole[at];
    }
}

#[test]
fn a_file_that_is_too_large_is_rejected_unread() {
    let error = rejected(&vec![0; 64 * 1024 * 1024 + 1]);
    assert!(matches!(error, Error::TooLarge { bytes: 67_108_865 }), "{error}");
}

/// Forty components, each of which instantiates the one before it twice: a trillion instances.
#[test]
fn components_that_double_each_other_are_rejected() {
    let mut all = String::from("(component $c0 (core module $m) (core instance (instantiate $m)))");
    for level in 1..40 {
        let below = level - 1;
        all += &format!(
            "(component $c{level}
                (alias outer $root $c{below} (component $below))
                (instance (instantiate $below)) (instance (instantiate $below)))"
        );
    }
    let bytes = text(&format!(
        r#"(component $root {all} (instance (instantiate $c39))
            (instance $i) (export "logmill:module/consumer@1.0.0" (instance $i)))"#
    ));
    assert!(bytes.len() < 10_000);
    let error = rejected(&bytes);
    assert!(matches!(error, Error::TooComplex { .. }), "{error}");
}

#[test]
fn a_component_as_an_argument_is_rejected() {
    let bytes = text(
        r#"(component
            (component $twice (import "c" (component $c)) (instance (instantiate $c)) (instance (instantiate $c)))
            (component $one) (instance (instantiate $twice (with "c" (component $one))))
            (instance $i) (export "logmill:module/consumer@1.0.0" (instance $i)))"#,
    );
    assert!(matches!(rejected(&bytes), Error::TooComplex { .. }));
}

#[test]
fn functions_of_too_many_locals_are_rejected() {
    let locals = " i64".repeat(40_000);
    let functions = format!("(func (local{locals}))").repeat(110);
    let bytes = component("consumer-module", &consumer_text(&functions, "(i32.const 0)"));
    let error = rejected(&bytes);
    assert!(matches!(error, Error::TooComplex { .. }), "{error}");
}

#[test]
fn a_function_that_is_too_long_is_rejected() {
    let body = "(drop (i32.const 1))".repeat(800_000);
    let bytes = consumer(&format!("{body} (i32.const 0)"));
    assert!(matches!(rejected(&bytes), Error::TooComplex { .. }));
}
