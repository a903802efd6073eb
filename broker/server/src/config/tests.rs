//! Tests the precedence of settings, and the errors of bad ones.

use super::environment::NOT_SETTINGS;
use super::*;

/// Some of the flags of a command line.
#[derive(Default, Serialize)]
struct Flags {
    listen: Option<SocketAddr>,
    http: Option<SocketAddr>,
}

fn environment(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn load(toml: &str, variables: &[(&str, &str)], flags: &Flags) -> Result<Settings, String> {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("server.toml");
    std::fs::write(&file, toml).unwrap();
    Settings::load(Some(&file), environment(variables), flags).map_err(|error| error.to_string())
}

fn local(toml: &str) -> Result<Settings, String> {
    load(&format!("data = \"d\"\n{toml}"), &[], &Flags::default())
}

/// Finds listeners by their values, so that it also covers those added later.
#[test]
fn free_ports_covers_every_listener_without_an_explicit_address() {
    let settings = serde_json::to_value(&*local("free_ports = true").unwrap()).unwrap();
    let values = settings.as_object().unwrap().values();
    let listeners: Vec<SocketAddr> =
        values.filter_map(|value| value.as_str()?.parse().ok()).collect();
    assert!(listeners.len() >= 3, "{settings}");
    assert!(listeners.iter().all(|address| address.to_string() == "127.0.0.1:0"), "{settings}");

    let explicit = local("free_ports = true\nhttp = \"127.0.0.1:7461\"").unwrap();
    assert_eq!((explicit.listen.port(), explicit.http.port()), (0, 7461));
    assert!(local("free_ports = \"maybe\"").unwrap_err().contains("free_ports"));
}

#[test]
fn the_defaults_are_the_documented_ones() {
    let settings = local("").unwrap();
    assert_eq!(settings, Settings::check(Config::new("d".into())).unwrap());
    assert_eq!(settings.data, Path::new("d"));
    assert_eq!(settings.listen.to_string(), "127.0.0.1:7460");
    assert_eq!(settings.http.to_string(), "127.0.0.1:7461");
    assert!(settings.create_topics);
    assert_eq!(settings.connections_max, None);
    assert_eq!(settings.half_memory() as u64, MemoryUse::Network.default_bytes() / 2);
    let journal = (settings.journal_file_bytes, settings.reserve_bytes);
    assert_eq!(journal, (ByteSize::mib(128), ByteSize::mib(128)));
    assert_eq!(settings.segment_bytes, ByteSize::mib(512));
    assert_eq!(settings.cleaner_bytes_per_second, ByteSize::mib(64));
    assert_eq!(settings.scrub_bytes_per_second, ByteSize::mib(8));
    assert_eq!((settings.certificate(), settings.token_file.as_ref()), (None, None));
}

#[test]
fn flags_override_variables_and_variables_override_the_file() {
    let toml = "data = \"file\"\nlisten = \"127.0.0.1:1\"\nhttp = \"127.0.0.1:2\"\n\
                create_topics = false\nnetwork_memory = \"1GiB\"";
    let flags = Flags { listen: "127.0.0.1:5".parse().ok(), ..Flags::default() };
    let settings = load(
        toml,
        &[("LOGMILL_LISTEN", "127.0.0.1:3"), ("LOGMILL_HTTP", "127.0.0.1:4"), ("HOME", "/")],
        &flags,
    )
    .unwrap();
    assert_eq!(settings.data, Path::new("file"));
    assert_eq!((settings.listen.port(), settings.http.port()), (5, 4));
    assert!(!settings.create_topics);
    assert_eq!(settings.half_memory(), 512 << 20);
}

#[test]
fn variables_of_other_commands_are_not_settings() {
    for name in NOT_SETTINGS.into_iter().chain(["LOGMILL_BENCH_RUNS", "LOGMILL_BACKUP_AWS_REGION"])
    {
        load("data = \"d\"", &[(name, "x")], &Flags::default()).unwrap();
    }
}

/// What Kubernetes sets for services with these names, for ports with a name and without.
#[test]
fn variables_that_kubernetes_sets_are_not_settings() {
    for service in ["LOGMILL", "LOGMILL_HTTP", "LOGMILL_BROKER", "LOGMILL_0", "LOGMILL_DATA"] {
        for (end, value) in [
            ("SERVICE_HOST", "10.0.0.1"),
            ("SERVICE_PORT", "7460"),
            ("SERVICE_PORT_QUIC", "7460"),
            ("SERVICE_PORT_HTTP_METRICS", "7461"),
            ("PORT", "udp://10.0.0.1:7460"),
            ("PORT_7460_UDP", "udp://10.0.0.1:7460"),
            ("PORT_7460_UDP_PROTO", "udp"),
            ("PORT_7460_UDP_PORT", "7460"),
            ("PORT_7460_UDP_ADDR", "10.0.0.1"),
            ("PORT_7461_TCP", "tcp://10.0.0.1:7461"),
            ("PORT_7461_TCP_ADDR", "10.0.0.1"),
        ] {
            let name = format!("{service}_{end}");
            load("data = \"d\"", &[(&name, value)], &Flags::default()).unwrap();
        }
    }
    // Not set by Kubernetes, so the user means a setting.
    for (name, value) in [
        ("LOGMILL_PORT", "7460"),
        ("LOGMILL_HOST", "10.0.0.1"),
        ("LOGMILL_LISTEN_PORT", "7460"),
        ("LOGMILL_HTTP_PORT", "7461"),
        ("LOGMILL_PORT_UDP", "7460"),
    ] {
        let text = load("data = \"d\"", &[(name, value)], &Flags::default()).unwrap_err();
        assert!(text.contains(name), "{text}");
    }
}

#[test]
fn a_bad_setting_is_reported_with_its_source() {
    for (toml, variables, says) in [
        ("", &[][..], &["data"][..]),
        ("data = \"d\"\nlisten_on = 1", &[], &["listen_on", "server.toml"]),
        ("data = \"d\"\nlisten = \"localhost:1\"", &[], &["listen", "server.toml"]),
        ("data = \"d\"\nsegment_bytes = \"2GiB\"", &[], &["segment_bytes", "1.0 GiB or less"]),
        ("data = \"d\"\nnetwork_memory = \"many\"", &[], &["network_memory"]),
        ("data = \"d\"\n[tls]\ncert = \"x\"", &[], &["tls"]),
        ("data = ", &[], &["server.toml"]),
        ("data = \"d\"", &[("LOGMILL_LISTN", "x")], &["listn", "LOGMILL_LISTN"]),
        (
            "data = \"d\"",
            &[("LOGMILL_CREATE_TOPICS", "perhaps")],
            &["create_topics", "LOGMILL_CREATE_TOPICS"],
        ),
        ("data = \"d\"\nconnections_max = 0", &[], &["connections_max"]),
        ("data = \"d\"\nshards = 2", &[], &["shards", "only to a cluster"]),
        ("data = \"d\"\nstore = \"s3://b\"\nshards = 0", &[], &["from 1 to 64"]),
        ("data = \"d\"\nstore = \"s3://b\"", &[("LOGMILL_SHARDS", "65")], &["from 1 to 64"]),
        ("data = \"d\"\nstore_write_interval_ms = 0", &[], &["only to a cluster"]),
        (
            "data = \"d\"\nstore = \"s3://b\"\nstore_write_interval_ms = 1001",
            &[],
            &["store_write_interval_ms", "1000 or less"],
        ),
        (
            "data = \"d\"\njournal_file_bytes = \"1000KiB\"",
            &[],
            &["journal_file_bytes", "1.0 MiB or more"],
        ),
        (
            "data = \"d\"",
            &[("LOGMILL_JOURNAL_FILE_BYTES", "2GiB")],
            &["journal_file_bytes", "1.0 GiB or less"],
        ),
        ("data = \"d\"\nreserve_bytes = \"1MiB\"", &[], &["reserve_bytes", "64.0 MiB or more"]),
        (
            "data = \"d\"\nscrub_bytes_per_second = \"1KiB\"",
            &[],
            &["scrub_bytes_per_second", "64.0 KiB or more"],
        ),
        ("data = \"d\"\nnetwork_memory = \"1MiB\"", &[], &["network_memory", "32.0 MiB"]),
    ] {
        let text = load(toml, variables, &Flags::default()).unwrap_err();
        for part in says {
            assert!(text.to_lowercase().contains(&part.to_lowercase()), "{part} not in: {text}");
        }
    }
}

#[test]
fn the_scrubber_can_be_turned_off_and_limited() {
    for (value, bytes) in [("0", 0), ("64KiB", 64 << 10), ("1GiB", 1 << 30)] {
        let settings = local(&format!("scrub_bytes_per_second = \"{value}\"")).unwrap();
        assert_eq!(settings.scrub_bytes_per_second.as_u64(), bytes);
    }
}

#[test]
fn a_missing_config_file_is_an_error() {
    let missing = Path::new("/nowhere/server.toml");
    let error = Settings::load(Some(missing), [], &Flags::default()).unwrap_err();
    assert!(error.to_string().contains("/nowhere/server.toml"), "{error}");
}

#[test]
fn listening_beyond_loopback_needs_a_certificate_and_tokens() {
    let cert = "--tls-cert FILE --tls-key FILE";
    let token = "--token-file FILE";
    let cert_toml = "tls_cert = \"c\"\ntls_key = \"k\"\n";
    let token_toml = "token_file = \"t\"\n";
    for address in ["0.0.0.0:1", "192.0.2.1:1", "[::]:1", "[2001:db8::1]:1"] {
        let open = format!("listen = \"{address}\"\n");
        for (toml, missing) in [
            (open.clone(), format!("add {cert} {token},")),
            (format!("{open}{token_toml}"), format!("add {cert},")),
            (format!("{open}{cert_toml}"), format!("add {token},")),
        ] {
            let text = local(&toml).unwrap_err();
            assert!(text.contains(&missing) && text.contains(address), "{toml}: {text}");
        }
        local(&format!("{open}{cert_toml}{token_toml}")).unwrap();
        // Health checks and Prometheus have neither.
        local(&format!("http = \"{address}\"\n")).unwrap();
    }
    for address in ["127.0.0.1:0", "127.0.0.9:1", "[::1]:1"] {
        local(&format!("listen = \"{address}\"")).unwrap();
    }
}

#[test]
fn allowing_plaintext_replaces_the_certificate_of_tcp_listeners_but_not_their_tokens() {
    let public = "0.0.0.0:5672".parse().unwrap();
    let config = Config {
        amqp: ListenAddress::At(public),
        allow_plaintext: true,
        token_file: Some("tokens".into()),
        ..Config::new("data".into())
    };
    let error = |config| Settings::check(config).unwrap_err().to_string();
    assert!(error(Config { token_file: None, ..config.clone() }).contains("add --token-file"));
    assert!(error(Config { listen: public, ..config.clone() }).contains("add --tls-cert"));
    assert!(error(Config { allow_plaintext: false, ..config.clone() }).contains("--allow-plain"));
    assert!(Settings::check(config).is_ok());
}

#[test]
fn a_certificate_without_its_key_is_rejected() {
    assert!(local("tls_cert = \"c\"").unwrap_err().contains("tls_key"));
    assert!(local("tls_key = \"k\"").unwrap_err().contains("tls_cert"));
}
