//! Compares the module interface with its releases in `tests/golden/wit`. Compiled modules depend on each of those.

use std::collections::BTreeMap;
use std::fs;

use logmill_tests::repository;
use wit_bindgen_core::wit_parser::{Resolve, Stability, Type, TypeDefKind};

/// Each type, function and member of a world, by its path. The value is its definition, and whether it has `@since`.
type Items = BTreeMap<String, (String, bool)>;

#[test]
fn the_module_interface_is_compatible_with_each_release() {
    let current = fs::read_to_string(repository().join("wit/module.wit")).unwrap();
    let releases = Vec::from_iter(fs::read_dir(repository().join("tests/golden/wit")).unwrap());
    assert!(!releases.is_empty());
    for release in releases {
        let path = release.unwrap().path();
        let found = incompatibilities(&fs::read_to_string(&path).unwrap(), &current);
        assert!(found.is_empty(), "compared with {}: {found:#?}", path.display());
    }
}

#[test]
fn a_changed_type_and_an_unmarked_addition_are_incompatible() {
    let package = |body: &str| format!("package a:b@1.1.0; interface i {{ {body} }}");
    let released = package("record r { a: u8 } f: func(r: r);");
    for (body, expected) in [
        ("record r { a: u8 } f: func(r: r); @since(version = 1.1.0) g: func();", vec![]),
        ("record r { a: u8 } f: func(r: r); g: func();", vec!["i.g is new, but has no @since"]),
        ("record r { a: u8, b: u8 } f: func(r: r);", vec!["i.f has changed", "i.r has changed"]),
        ("record r { a: u8 }", vec!["i.f was removed"]),
    ] {
        assert_eq!(incompatibilities(&released, &package(body)), expected, "{body}");
    }
}

fn incompatibilities(released: &str, current: &str) -> Vec<String> {
    let (released, current) = (items(released), items(current));
    let mut found = Vec::new();
    for (path, (definition, _)) in &released {
        match current.get(path) {
            None => found.push(format!("{path} was removed")),
            Some((now, _)) if now != definition => found.push(format!("{path} has changed")),
            Some(_) => {}
        }
    }
    for (path, (_, has_since)) in &current {
        if !has_since && !released.contains_key(path) {
            found.push(format!("{path} is new, but has no @since"));
        }
    }
    found
}

fn items(source: &str) -> Items {
    let mut resolve = Resolve::default();
    let package = resolve.push_str("module.wit", source).unwrap();
    let package = &resolve.packages[package];
    let has_since = |stability: &Stability| matches!(stability, Stability::Stable { .. });

    let mut items = Items::new();
    for (prefix, id) in &package.interfaces {
        let interface = &resolve.interfaces[*id];
        for (name, id) in &interface.types {
            let item =
                (describe(&resolve, Type::Id(*id)), has_since(&resolve.types[*id].stability));
            items.insert(format!("{prefix}.{name}"), item);
        }
        for (name, function) in &interface.functions {
            let parameters = function.params.iter();
            let parameters = parameters.map(|it| (&it.name, describe(&resolve, it.ty)));
            let result = function.result.map(|result| describe(&resolve, result));
            let signature = format!("{:?} -> {result:?}", Vec::from_iter(parameters));
            items.insert(format!("{prefix}.{name}"), (signature, has_since(&function.stability)));
        }
    }
    for (prefix, id) in &package.worlds {
        let world = &resolve.worlds[*id];
        for (direction, members) in [("import", &world.imports), ("export", &world.exports)] {
            for (key, member) in members {
                let name = resolve.name_world_key(key);
                let name = name.split('@').next().unwrap();
                let item = (String::new(), has_since(member.stability(&resolve)));
                items.insert(format!("{prefix}: {direction} {name}"), item);
            }
        }
    }
    items
}

/// The structure of a type, which is all that a compiled component depends on.
fn describe(resolve: &Resolve, of: Type) -> String {
    let Type::Id(id) = of else { return format!("{of:?}") };
    let inner = |inner: Type| describe(resolve, inner);
    match &resolve.types[id].kind {
        TypeDefKind::Type(alias) => inner(*alias),
        TypeDefKind::List(element) => format!("list<{}>", inner(*element)),
        TypeDefKind::Option(value) => format!("option<{}>", inner(*value)),
        TypeDefKind::Result(result) => {
            format!("result<{:?}, {:?}>", result.ok.map(inner), result.err.map(inner))
        }
        TypeDefKind::Tuple(tuple) => {
            format!("tuple{:?}", Vec::from_iter(tuple.types.iter().copied().map(inner)))
        }
        TypeDefKind::Record(record) => {
            let fields = record.fields.iter().map(|field| (&field.name, inner(field.ty)));
            format!("record{:?}", Vec::from_iter(fields))
        }
        TypeDefKind::Variant(variant) => {
            let cases = variant.cases.iter().map(|case| (&case.name, case.ty.map(inner)));
            format!("variant{:?}", Vec::from_iter(cases))
        }
        TypeDefKind::Enum(cases) => {
            format!("enum{:?}", Vec::from_iter(cases.cases.iter().map(|case| &case.name)))
        }
        other => panic!("add a description of {other:?}"),
    }
}
