//! The bindings that wit-bindgen generates from `wit/`; only `guest` uses them.
//!
//! In the repository, this crate's `wit/` is a symbolic link to the one in the root. `cargo package`
//! and `logmill module new` replace the link with a copy.

/// The types and imports of all worlds. A component only imports what it calls.
pub(crate) mod common {
    wit_bindgen::generate!({
        path: "wit",
        world: "common",
        generate_unused_types: true,
    });
}

/// The imports of consumers.
pub(crate) mod memory {
    wit_bindgen::generate!({
        path: "wit",
        inline: "
            package logmill:sdk;

            world memory {
                import logmill:module/state@0.1.1;
                import logmill:module/idempotency@0.1.1;
                import logmill:module/http@0.1.1;
            }
        ",
        world: "logmill:sdk/memory",
        with: {
            "logmill:module/types@0.1.1": crate::bindings::common::logmill::module::types,
            "logmill:module/state@0.1.1": generate,
            "logmill:module/idempotency@0.1.1": generate,
            "logmill:module/http@0.1.1": generate,
        },
    });
}

/// The additional imports and the export of stream modules.
pub mod timers {
    wit_bindgen::generate!({
        path: "wit",
        inline: "
            package logmill:sdk-timers;

            world timers {
                import logmill:module/keyed@0.1.1;
                import logmill:module/tables@0.1.1;
                export logmill:module/timers@0.1.1;
            }
        ",
        world: "logmill:sdk-timers/timers",
        with: {
            "logmill:module/types@0.1.1": crate::bindings::common::logmill::module::types,
            "logmill:module/keyed@0.1.1": generate,
            "logmill:module/tables@0.1.1": generate,
            "logmill:module/timers@0.1.1": generate,
        },
        pub_export_macro: true,
        export_macro_name: "export_timers",
        default_bindings_module: "::logmill_module::guest::timers",
    });
}

/// The batch call of consumers and stream modules.
pub mod batch {
    wit_bindgen::generate!({
        path: "wit",
        world: "batched",
        pub_export_macro: true,
        export_macro_name: "export_batch",
        default_bindings_module: "::logmill_module::guest::batch",
    });
}

macro_rules! world {
    ($name:ident, $world:literal, $export:literal, $module:literal $(, $import:literal: $path:path)*) => {
        /// The export of this world.
        pub mod $name {
            wit_bindgen::generate!({
                path: "wit",
                world: $world,
                with: {
                    "logmill:module/types@0.1.1": crate::bindings::common::logmill::module::types,
                    "logmill:module/log@0.1.1": crate::bindings::common::logmill::module::log,
                    "logmill:module/clock@0.1.1": crate::bindings::common::logmill::module::clock,
                    "logmill:module/random@0.1.1": crate::bindings::common::logmill::module::random,
                    $($import: $path,)*
                },
                pub_export_macro: true,
                export_macro_name: $export,
                default_bindings_module: $module,
            });
        }
    };
}

world!(
    consumer, "consumer-module", "export_consumer", "::logmill_module::guest::consumer",
    "logmill:module/state@0.1.1": crate::bindings::memory::logmill::module::state,
    "logmill:module/idempotency@0.1.1": crate::bindings::memory::logmill::module::idempotency,
    "logmill:module/http@0.1.1": crate::bindings::memory::logmill::module::http
);
world!(router, "router-module", "export_router", "::logmill_module::guest::router");
world!(filter, "filter-module", "export_filter", "::logmill_module::guest::filter");
