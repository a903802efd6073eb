//! A scripted object store on a loopback port.

use std::ffi::OsString;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use http::StatusCode;
use http::request::Parts;
use logmill_task::{Task, spawn_awaited};
use parking_lot::Mutex;
use tokio::net::TcpListener;

/// A server that stops when it is dropped.
pub(crate) struct MockStore {
    pub(crate) endpoint: String,
    requests: Arc<Mutex<Vec<String>>>,
    _server: Task<std::io::Result<()>>,
}

pub(crate) fn environment(variables: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
    variables.iter().map(|(name, value)| (name.into(), value.into())).collect()
}

impl MockStore {
    /// Starts a server that responds with the status and the body that `respond` returns.
    pub(crate) async fn start(respond: fn(&Parts) -> (u16, String)) -> Self {
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let received = Arc::clone(&requests);
        let handler = move |request: Request| {
            let (head, _) = request.into_parts();
            received.lock().push(format!("{} {}", head.method, head.uri));
            let (status, body) = respond(&head);
            std::future::ready((StatusCode::from_u16(status).unwrap(), [("etag", "1")], body))
        };
        Self { requests, ..Self::serve(Router::new().fallback(handler)).await }
    }

    pub(crate) async fn serve(router: Router) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let server = spawn_awaited("mock store", axum::serve(listener, router).into_future());
        Self { endpoint, requests: Arc::default(), _server: server.abort_on_drop() }
    }

    /// The variables that direct each provider's client to this server, with dummy credentials.
    pub(crate) fn environment(&self) -> Vec<(OsString, OsString)> {
        environment(&[
            ("AWS_ENDPOINT_URL", &self.endpoint),
            ("AWS_ACCESS_KEY_ID", "dummy"),
            ("AWS_SECRET_ACCESS_KEY", "dummy"),
            ("GOOGLE_BASE_URL", &self.endpoint),
            ("GOOGLE_BEARER_TOKEN", "dummy"),
            ("AZURE_STORAGE_ENDPOINT", &self.endpoint),
            ("AZURE_STORAGE_ACCOUNT_NAME", "dummy"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "ZHVtbXk="),
        ])
    }

    /// The body of an S3 listing that has one empty object.
    pub(crate) fn listing(key: &str) -> String {
        let fields = "<Size>0</Size><LastModified>2027-01-01T00:00:00Z</LastModified>";
        format!(
            "<ListBucketResult><Contents><Key>{key}</Key>{fields}</Contents></ListBucketResult>"
        )
    }

    /// The method and the target of each request to a server from [`Self::start`].
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }
}
