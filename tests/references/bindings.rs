//! The Rust SDK's bindings, which wit-bindgen generates from `wit/`.
//!
//! They are committed, like those of the `wasip2` crate, so that a module's build neither compiles
//! nor runs the generator.

use std::collections::BTreeMap;

use logmill_tests::{generated, repository};
use wit_bindgen_core::wit_parser::{Resolve, WorldKey};
use wit_bindgen_core::{Files, WorldGenerator as _};
use wit_bindgen_rust::{Opts, WithOption};

/// Parts of the worlds in `wit/`, which let a component combine several of those.
const PARTS: &str = "
    package logmill:sdk;

    world common {
        import logmill:module/types@1.0.0;
        import logmill:module/host@1.0.0;
    }

    world effects {
        import logmill:module/lane-state@1.0.0;
        import logmill:module/idempotency@1.0.0;
        import logmill:module/http@1.0.0;
    }

    world timers {
        import logmill:module/keyed-state@1.0.0;
        export logmill:module/timers@1.0.0;
    }
";

/// Each Rust module and its world. An interface is in the first module that imports it.
const MODULES: [(&str, &str); 7] = [
    ("common", "logmill:sdk/common"),
    ("effects", "logmill:sdk/effects"),
    ("timers", "logmill:sdk/timers"),
    ("batch", "logmill:batch/batch-calls@0.1.0"),
    ("consumer", "consumer-module"),
    ("router", "router-module"),
    ("filter", "filter-module"),
];

#[test]
fn each_binding_of_the_rust_sdk_is_up_to_date() {
    let mut resolve = Resolve::default();
    let (package, _) = resolve.push_path(repository().join("wit")).unwrap();
    resolve.push_str("parts.wit", PARTS).unwrap();
    let mut paths = BTreeMap::<String, String>::new();
    let mut source = "//! @generated from the WIT by `cargo bless`. Do not edit.\n".to_owned();
    for (module, world) in MODULES {
        let world = resolve.select_world(&[package], Some(world)).unwrap();
        let mut with = Vec::new();
        for key in resolve.worlds[world].imports.keys() {
            let WorldKey::Interface(interface) = key else { continue };
            let id = resolve.name_world_key(key);
            if let Some(path) = paths.get(&id) {
                with.push((id, WithOption::Path(path.clone())));
            } else {
                let name = resolve.interfaces[*interface].name.as_ref().unwrap();
                let name = name.replace('-', "_");
                paths.insert(id, format!("crate::bindings::{module}::logmill::module::{name}"));
            }
        }
        let options = Opts {
            with,
            format: true,
            generate_all: true,
            generate_unused_types: module == "common",
            pub_export_macro: !resolve.worlds[world].exports.is_empty(),
            export_macro_name: Some(format!("export_{module}")),
            default_bindings_module: Some(format!("::logmill_module::guest::{module}")),
            ..Opts::default()
        };
        let mut files = Files::default();
        options.build().generate(&mut resolve.clone(), world, &mut files).unwrap();
        for (_, code) in files.iter() {
            source += &format!("\npub mod {module} {{\n{}}}\n", str::from_utf8(code).unwrap());
        }
    }
    generated::check("sdk/module/src/bindings.rs", &source);
}
