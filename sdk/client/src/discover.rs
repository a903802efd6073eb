//! Finds the broker to connect to, from explicit settings, environment variables and *connection
//! files*: the `connection.json` that a running broker writes, and its copies.

use std::path::PathBuf;

use crate::runtime_dir::{connection_files, may_listen, runtime_dir};
use crate::tunnel::is_url;
use crate::{ConnectOptions, ConnectionFile, Error, Fingerprint, Trust};

// The names of the environment variables.
const CONNECT: &str = "LOGMILL_CONNECT";
const TOKEN: &str = "LOGMILL_TOKEN";
const CA: &str = "LOGMILL_CA";
const FINGERPRINT: &str = "LOGMILL_FINGERPRINT";
const SERVER_NAME: &str = "LOGMILL_SERVER_NAME";
const SCHEME: &str = "quic://";

/// Explicit settings for [`ConnectOptions::discover_with`]. A field that is `None` is taken from
/// its environment variable.
///
/// ```no_run
/// # fn example() -> Result<(), logmill_client::Error> {
/// use logmill_client::{ConnectOptions, ConnectTarget};
///
/// let options = ConnectOptions::discover_with(&ConnectTarget {
///     connect: Some("quic://broker.example.com:7460".to_owned()),
///     ca: Some("ca.pem".into()),
///     ..ConnectTarget::default()
/// })?;
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug, Clone, Default)]
pub struct ConnectTarget {
    /// A connection file, a broker's data directory, `quic://HOST:PORT`, or the URL of a broker's
    /// HTTP port, in place of `LOGMILL_CONNECT`.
    pub connect: Option<String>,
    /// The token, in place of `LOGMILL_TOKEN` and of the one in a connection file.
    #[debug(skip)]
    pub token: Option<String>,
    /// A PEM file with the trusted authorities, in place of `LOGMILL_CA`.
    pub ca: Option<PathBuf>,
    /// The fingerprint of the broker's certificate, in place of `LOGMILL_FINGERPRINT`.
    pub fingerprint: Option<String>,
}

/// The inputs of a search for a broker, which tests replace.
struct Discovery<'a> {
    target: &'a ConnectTarget,
    /// Returns the value of an environment variable, or `None` if it is unset.
    variable: &'a dyn Fn(&str) -> Option<String>,
    /// The working directory, if it can be determined.
    dir: Option<PathBuf>,
    /// The directory in which this user's brokers leave copies of their connection files.
    runtime_dir: PathBuf,
}

impl ConnectOptions {
    /// Finds a broker, and returns the options for connecting to it. The first of these applies:
    ///
    /// 1. `connect`, which is a connection file, a broker's data directory, `quic://HOST:PORT`, or the
    ///    URL of a broker's HTTP port, which needs no UDP; see [`new`](Self::new).
    /// 2. The environment variable `LOGMILL_CONNECT`, with the same forms.
    /// 3. The nearest `.logmill/connection.json`, from the current directory upward.
    /// 4. The broker that this user runs. Its connection file is in `$XDG_RUNTIME_DIR/logmill`, or
    ///    without that variable in `/run/user/UID/logmill` or `/tmp/logmill-UID`.
    ///
    /// `LOGMILL_TOKEN` replaces the token of a connection file that is named, as in the first two
    /// cases. In the other two, the variable may be meant for another broker, so it is an error if
    /// the file has a different token.
    ///
    /// Unless a connection file pins the broker's certificate, that must have the fingerprint
    /// `LOGMILL_FINGERPRINT`, or be signed by an authority that this machine trusts or that is in the
    /// PEM file `LOGMILL_CA`. It must then be valid for the host of the address, or for
    /// `LOGMILL_SERVER_NAME` if that is set.
    ///
    /// # Errors
    /// - [`Error::NoBroker`] if no broker is found.
    /// - [`Error::BrokerStopped`] if the broker of a connection file that was found is not running.
    /// - [`Error::ConnectionFile`] if a connection file cannot be used.
    /// - [`Error::Options`] if a setting is invalid, several brokers are running, or `LOGMILL_TOKEN`
    ///   conflicts with a connection file that was not named.
    pub fn discover(connect: Option<&str>) -> Result<Self, Error> {
        let connect = connect.map(str::to_owned);
        Self::discover_with(&ConnectTarget { connect, ..ConnectTarget::default() })
    }

    /// Finds a broker like [`discover`](Self::discover), with explicit settings that take
    /// precedence over the environment variables.
    ///
    /// # Errors
    /// The errors of [`discover`](Self::discover).
    pub fn discover_with(target: &ConnectTarget) -> Result<Self, Error> {
        let variable = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned());
        let dir = std::env::current_dir().ok();
        Discovery { target, variable: &variable, dir, runtime_dir: runtime_dir() }.find()
    }
}

impl Discovery<'_> {
    fn find(&self) -> Result<ConnectOptions, Error> {
        let ConnectTarget { connect, ca, fingerprint, .. } = self.target;
        let has_own_token = self.token()?.is_some();
        let mut options = self.find_broker(connect.as_deref())?;
        options.has_own_token = has_own_token;

        if let Some(fingerprint) = fingerprint
            && options.fingerprint() != Some(fingerprint.parse::<Fingerprint>()?.to_string())
        {
            let text = format!("the certificate in {} is not {fingerprint}", options.origin);
            return Err(Error::Options(text));
        }

        match ca.clone().or_else(|| self.setting(CA).map(PathBuf::from)) {
            Some(path) => options.trust_ca_file(&path),
            None => Ok(options),
        }
    }

    /// Returns the value of an environment variable, or `None` if it is unset or empty.
    fn setting(&self, name: &str) -> Option<String> {
        (self.variable)(name).filter(|value| !value.is_empty())
    }

    /// Returns the explicit token, or else that of the environment. An empty variable, as a failed
    /// `$(…)` leaves it, is an error: the token of a connection file usually has all rights.
    fn token(&self) -> Result<Option<String>, Error> {
        match (&self.target.token, (self.variable)(TOKEN)) {
            (Some(explicit), _) => Ok(Some(explicit.clone())),
            (None, Some(token)) if token.is_empty() => {
                Err(Error::Options(format!("{TOKEN} is empty; set it to a token, or unset it")))
            }
            (None, token) => Ok(token),
        }
    }

    fn find_broker(&self, connect: Option<&str>) -> Result<ConnectOptions, Error> {
        if let Some(target) = connect {
            return self.resolve_target(target, "--connect");
        }
        if let Some(target) = self.setting(CONNECT) {
            return self.resolve_target(&target, CONNECT);
        }

        let nearest = self.dir.as_deref().and_then(|dir| {
            dir.ancestors()
                .map(|dir| dir.join(".logmill/connection.json"))
                .find(|path| path.is_file())
        });
        let Some(path) = nearest else { return self.find_user_broker() };
        let file = ConnectionFile::load(&path)?;
        if may_listen(&file.address) { self.resolve_found(file) } else { Err(stopped(file)) }
    }

    /// Finds the broker that this user runs, by the connection files in the runtime directory.
    /// Fails unless exactly one is running.
    fn find_user_broker(&self) -> Result<ConnectOptions, Error> {
        let files = connection_files(&self.runtime_dir);
        // A file that cannot be read was just removed.
        let files = files.iter().filter_map(|path| ConnectionFile::load(path).ok());
        let (mut running, mut stale): (Vec<_>, Vec<_>) =
            files.partition(|file| may_listen(&file.address));

        if running.len() > 1 {
            let paths: Vec<_> = running.into_iter().map(|file| original(file).path).collect();
            let paths = paths.join(", ");
            return Err(Error::Options(format!(
                "you are running several brokers; select one with --connect: {paths}"
            )));
        }
        match running.pop() {
            Some(only) => self.resolve_found(original(only)),
            None => Err(stale.pop().map_or(Error::NoBroker, stopped)),
        }
    }

    /// Returns the options for a path, a `quic://` address or a URL. `origin` names the flag or variable
    /// that the target comes from, for error messages.
    fn resolve_target(&self, target: &str, origin: &str) -> Result<ConnectOptions, Error> {
        let address = match target.strip_prefix(SCHEME) {
            Some(address) => address.trim_end_matches('/'),
            None if is_url(target) => target,
            None => return self.resolve_file(ConnectionFile::load(target.as_ref())?),
        };
        let has_port =
            address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !has_port && !is_url(target) {
            return Err(Error::Options(format!("{target} has no port; use quic://HOST:PORT")));
        }

        let token = self.token()?.ok_or_else(|| {
            Error::Options(format!(
                "cannot connect to {target}: no token; set {TOKEN} to one that the broker accepts"
            ))
        })?;
        let trust = match self.target.fingerprint.clone().or_else(|| self.setting(FINGERPRINT)) {
            Some(fingerprint) => Trust::Fingerprint(fingerprint.parse()?),
            None => Trust::System,
        };
        let mut options = ConnectOptions::new(address, trust, token).origin(origin);
        options.server_name = self.setting(SERVER_NAME);
        Ok(options)
    }

    /// Returns the options for a connection file that nobody has named. Fails if the environment has
    /// another token, since either that or the broker is not the one that the user means.
    fn resolve_found(&self, file: ConnectionFile) -> Result<ConnectOptions, Error> {
        if self.target.token.is_none()
            && let (Some(in_file), Some(in_environment)) = (&file.token, self.token()?)
            && *in_file != in_environment
        {
            let path = &file.path;
            return Err(Error::Options(format!(
                "{TOKEN} differs from the token in {path}, which was found automatically; to use the variable, name the broker with --connect or {CONNECT}={path}; to use the file's token, unset {TOKEN}"
            )));
        }
        self.resolve_file(file)
    }

    /// Returns the options for a connection file. The token is the explicit one, else that of the
    /// environment, else the file's.
    fn resolve_file(&self, mut file: ConnectionFile) -> Result<ConnectOptions, Error> {
        file.token = self.token()?.or(file.token);
        if file.token.is_none() {
            let what = format!("it has no token; set {TOKEN} to one that the broker accepts");
            return Err(Error::ConnectionFile { path: file.path, what });
        }
        Ok(file.into())
    }
}

/// Returns the original of a copied connection file, which the broker keeps up to date in its data
/// directory. Returns the copy itself if the original is unreadable or has another address.
fn original(copy: ConnectionFile) -> ConnectionFile {
    let original = copy.data.as_deref().and_then(|data| ConnectionFile::load(data).ok());
    original.filter(|original| original.address == copy.address).unwrap_or(copy)
}

fn stopped(ConnectionFile { address, path, .. }: ConnectionFile) -> Error {
    Error::BrokerStopped { address, path }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;
    use std::fs;
    use std::net::UdpSocket;
    use std::path::Path;

    use super::*;
    use crate::Fingerprint;
    use crate::fake_broker::Identity;

    fn write_file(path: &Path, address: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let fingerprint = Fingerprint::from_certificate(b"c");
        let json = format!(
            r#"{{"address":"{address}","http":"127.0.0.1:1","fingerprint":"{fingerprint}","token":"s3cret"}}"#
        );
        fs::write(path, json).unwrap();
    }

    fn find(
        variables: &[(&str, &str)],
        dir: &Path,
        connect: Option<&str>,
    ) -> Result<ConnectOptions, Error> {
        let variables: HashMap<_, _> = variables.iter().copied().collect();
        let variable = |name: &str| variables.get(name).map(|value| (*value).to_owned());
        let runtime_dir = variable("XDG_RUNTIME_DIR").unwrap_or_default().into();
        let target = &ConnectTarget { connect: connect.map(str::to_owned), ..Default::default() };
        Discovery { target, variable: &variable, dir: Some(dir.to_owned()), runtime_dir }.find()
    }

    #[test]
    fn a_given_token_replaces_that_of_the_file_also_after_a_reconnect() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("connection.json");
        write_file(&file, "broker:1");
        let (connect, token) = (Some(file.display().to_string()), Some("restricted".to_owned()));
        let target = ConnectTarget { connect, token, ..Default::default() };
        let options = ConnectOptions::discover_with(&target).unwrap();
        assert_eq!([&options.token, &options.reloaded().token], ["restricted"; 2]);
    }

    /// Removes one location after another; the next one is found.
    #[test]
    fn locations_are_searched_in_order() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let option = path("option.json");
        let variable = path("variable.json");
        write_file(&option, "option:1");
        write_file(&variable, "variable:1");
        write_file(&path("run/a.json"), "runtime:1");
        write_file(&path("work/.logmill/connection.json"), "outer:1");
        write_file(&path("work/a/.logmill/connection.json"), "nearest:1");
        let deep = path("work/a/b");
        fs::create_dir_all(&deep).unwrap();
        let run = path("run").display().to_string();
        let connect = variable.display().to_string();
        let all = [("XDG_RUNTIME_DIR", run.as_str()), ("LOGMILL_CONNECT", &connect)];
        let at = |variables: &[(&str, &str)], connect: Option<&str>| {
            find(variables, &deep, connect).unwrap().address
        };
        assert_eq!(at(&all, Some(&option.display().to_string())), "option:1");
        assert_eq!(at(&all, None), "variable:1");
        assert_eq!(at(&all[..1], None), "nearest:1");
        fs::remove_file(path("work/a/.logmill/connection.json")).unwrap();
        assert_eq!(at(&all[..1], None), "outer:1");
        fs::remove_file(path("work/.logmill/connection.json")).unwrap();
        assert_eq!(at(&all[..1], None), "runtime:1");
        assert_eq!(find(&[], &deep, None).unwrap_err(), Error::NoBroker);
    }

    #[test]
    fn a_running_broker_is_found_among_stopped_ones() {
        let root = tempfile::tempdir().unwrap();
        let run = root.path().join("run");
        let work = root.path().join("work");
        fs::create_dir(&work).unwrap();
        let socket = || UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = |socket: &UdpSocket| socket.local_addr().unwrap().to_string();
        let one = socket();
        let two = socket();
        let variables = [("XDG_RUNTIME_DIR", run.to_str().unwrap())];
        let found = || find(&variables, &work, None);
        write_file(&run.join("1.json"), &address(&one));
        write_file(&run.join("2.json"), &address(&two));
        let several = found().unwrap_err().to_string();
        assert!(several.contains("1.json") && several.contains("2.json"), "{several}");
        let left = address(&two);
        drop(one);
        assert_eq!(found().unwrap().address, left);
        drop(two);
        let stopped = found().unwrap_err();
        assert!(matches!(&stopped, Error::BrokerStopped { .. }), "{stopped}");
        // The broker of this directory has precedence over other running ones.
        let three = socket();
        write_file(&run.join("3.json"), &address(&three));
        write_file(&work.join(".logmill/connection.json"), &left);
        assert!(matches!(found(), Err(Error::BrokerStopped { address, .. }) if address == left));
    }

    #[test]
    fn an_address_without_a_port_is_rejected_with_a_hint() {
        for address in ["quic://broker.example", "quic://broker.example:x", "quic://[::1]"] {
            let error = find(&[], Path::new("/nowhere"), Some(address)).unwrap_err().to_string();
            assert!(error.contains("use quic://HOST:PORT"), "{error}");
        }
    }

    #[test]
    fn a_directory_can_be_given_for_its_connection_file() {
        let root = tempfile::tempdir().unwrap();
        let at = |location: &str| {
            find(&[], root.path(), Some(&root.path().join(location).display().to_string()))
        };
        write_file(&root.path().join("data/connection.json"), "data:1");
        write_file(&root.path().join("project/.logmill/connection.json"), "project:1");
        assert_eq!(at("data").unwrap().address, "data:1");
        assert_eq!(at("project").unwrap().address, "project:1");
        for (location, expected) in
            [("", "this directory has no connection.json"), ("nowhere", "it does not exist")]
        {
            let error = at(location).unwrap_err().to_string();
            assert!(error.contains(expected) && error.contains("quic://HOST:PORT"), "{error}");
        }
    }

    #[test]
    fn an_address_needs_a_token_and_trusts_the_machines_authorities_by_default() {
        let root = tempfile::tempdir().unwrap();
        let fingerprint = Fingerprint::from_certificate(b"c").to_string();
        let token = ("LOGMILL_TOKEN", "s3cret");
        let find =
            |variables: &[_]| find(variables, root.path(), Some("quic://broker.example:7460"));
        let error = find(&[]).unwrap_err();
        assert!(error.to_string().contains("set LOGMILL_TOKEN"), "{error}");
        let options = find(&[token]).unwrap();
        assert_eq!((options.address(), options.token.as_str()), ("broker.example:7460", "s3cret"));
        assert!(matches!(options.trust, Trust::System));
        let options = find(&[token, ("LOGMILL_FINGERPRINT", &fingerprint)]).unwrap();
        assert!(matches!(options.trust, Trust::Fingerprint(_)));
        let bad = [token, ("LOGMILL_FINGERPRINT", "12")];
        assert!(matches!(find(&bad), Err(Error::Options(_))));

        let path = root.path().join("ca.pem");
        let ca = ("LOGMILL_CA", path.to_str().unwrap());
        let error = find(&[token, ca]).unwrap_err();
        assert!(error.to_string().contains("ca.pem"), "{error}");
        fs::write(&path, "no PEM").unwrap();
        let error = find(&[token, ca]).unwrap_err();
        assert!(error.to_string().contains("ca.pem"), "{error}");
        fs::write(&path, Identity::new().pem).unwrap();
        assert!(matches!(find(&[token, ca]).unwrap().trust, Trust::Roots(_)));
    }

    #[test]
    fn a_file_without_a_token_uses_the_variable() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("connection.json");
        let fingerprint = Fingerprint::from_certificate(b"c");
        fs::write(&path, format!(r#"{{"address":"a:1","fingerprint":"{fingerprint}"}}"#)).unwrap();
        let find = |variables: &[_]| find(variables, root.path(), path.to_str());
        let error = find(&[]).unwrap_err().to_string();
        assert!(
            error.contains("connection.json") && error.contains("set LOGMILL_TOKEN"),
            "{error}"
        );
        assert_eq!(find(&[("LOGMILL_TOKEN", "s3cret")]).unwrap().token, "s3cret");
    }

    #[test]
    fn the_variable_replaces_the_token_of_a_named_file_also_after_a_reconnect() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("connection.json");
        write_file(&path, "a:1");
        let token = ("LOGMILL_TOKEN", "reader");
        for options in [
            find(&[token], root.path(), path.to_str()),
            find(&[token, ("LOGMILL_CONNECT", root.path().to_str().unwrap())], root.path(), None),
        ] {
            let options = options.unwrap();
            assert_eq!([&options.token, &options.reloaded().token], ["reader"; 2]);
        }
        let error = find(&[("LOGMILL_TOKEN", "")], root.path(), path.to_str()).unwrap_err();
        assert!(error.to_string().contains("LOGMILL_TOKEN is empty"), "{error}");
    }

    #[test]
    fn the_variable_must_agree_with_a_file_that_was_not_named() {
        for location in [".logmill/connection.json", "run/1.json"] {
            let root = tempfile::tempdir().unwrap();
            write_file(&root.path().join(location), "a:1");
            let run = root.path().join("run");
            let with = |token| {
                let variables =
                    [("XDG_RUNTIME_DIR", run.to_str().unwrap()), ("LOGMILL_TOKEN", token)];
                find(&variables, root.path(), None)
            };
            assert_eq!(with("s3cret").unwrap().token, "s3cret");
            let error = with("reader").unwrap_err().to_string();
            assert!(error.contains(location) && error.contains("unset LOGMILL_TOKEN"), "{error}");
            assert!(!error.contains("s3cret") && !error.contains("reader"), "{error}");
        }
    }

    /// An operator's certificate is renewed, and then only the broker's own file has its
    /// fingerprint.
    #[test]
    fn a_copied_connection_file_trusts_the_authority_of_an_operators_certificate() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let ca = root.path().join("ca.pem");
        let original = data.join("connection.json");
        let copy = root.path().join("copy.json");
        fs::create_dir(&data).unwrap();
        fs::write(&ca, Identity::new().pem).unwrap();
        let write = |server_name: Option<&str>| {
            let json = serde_json::json!({
                "address": "127.0.0.1:1", "token": "t", "data": data, "server_name": server_name,
                "fingerprint": Fingerprint::from_certificate(b"c").to_string(),
            });
            fs::write(&original, json.to_string()).unwrap();
            fs::copy(&original, &copy).unwrap();
        };
        let ca = [("LOGMILL_CA", ca.to_str().unwrap())];
        let trust = |variables: &[_], path: &Path| {
            find(variables, root.path(), path.to_str()).unwrap().trust
        };
        write(Some("broker.example"));
        assert!(matches!(trust(&[], &original), Trust::Fingerprint(_)));
        assert!(matches!(trust(&[], &copy), Trust::System));
        assert!(matches!(trust(&ca, &original), Trust::Roots(_)));
        assert!(matches!(trust(&ca, &copy), Trust::Roots(_)));
        // The fingerprint of the broker's own certificate stays.
        write(None);
        assert!(matches!(trust(&[], &copy), Trust::Fingerprint(_)));
        assert!(matches!(trust(&ca, &copy), Trust::Fingerprint(_)));
    }

    #[test]
    fn an_invalid_connection_file_is_named() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("connection.json");
        for content in [None, Some(""), Some("{}"), Some(r#"{"address":"a:1","token":"t"}"#)] {
            if let Some(content) = content {
                fs::write(&path, content).unwrap();
            }
            let error = find(&[], root.path(), Some(&path.display().to_string())).unwrap_err();
            assert!(error.to_string().contains("connection.json"), "{error}");
        }
    }

    #[test]
    fn debug_output_has_no_token() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("connection.json");
        write_file(&path, "a:1");
        let file = ConnectionFile::load(&path).unwrap();
        assert!(!format!("{file:?}").contains("s3cret"));
        assert!(!format!("{:?}", ConnectOptions::from(file)).contains("s3cret"));
    }
}
