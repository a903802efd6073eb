//! Targets for HTTP. An input is a request target, header lines, an empty line and a body.

use bytes::Bytes;
use http::request::Parts;
use logmill_model::{Secret, Timestamp};
use logmill_sqs::{Api, Client, NotificationRenderer, Signature};

use crate::engine::with_engine;
use crate::model::read_records;

fn parse_request(input: &[u8]) -> Option<(Parts, Bytes)> {
    let end = input.windows(2).position(|pair| pair == b"\n\n")?;
    let mut lines = input[..end].split(|byte| *byte == b'\n');
    let mut request = http::Request::post(lines.next()?);
    for line in lines {
        let colon = line.iter().position(|byte| *byte == b':')?;
        request = request.header(&line[..colon], line[colon + 1..].trim_ascii());
    }
    Some(request.body(Bytes::copy_from_slice(&input[end + 2..])).ok()?.into_parts())
}

/// A produce request: a plain value, NDJSON or CloudEvents. A valid one yields readable batches.
pub fn http_body(input: &[u8]) -> bool {
    let Some((head, body)) = parse_request(input) else { return false };
    let Some(batches) = logmill_http::fuzzing::decode_records(&head, &body) else { return false };
    assert!(!batches.is_empty());
    assert!(batches.iter().all(read_records));
    true
}

/// A request with AWS Signature Version 4, checked with the time and secret of AWS's test suite. A
/// valid signature matches no other secret or body.
pub fn sigv4(input: &[u8]) -> bool {
    let Some((head, body)) = parse_request(input) else { return false };
    let now = Timestamp::from_rfc3339("2015-08-30T12:36:00Z").unwrap();
    let Ok(Some(signature)) = Signature::read(&head.headers, now) else { return false };
    let secret = Secret::new("wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY");
    if signature.check(&secret, &head, &body).is_err() {
        return false;
    }
    assert!(signature.check(&Secret::new("other"), &head, &body).is_err());
    assert!(signature.check(&secret, &head, &[&body[..], b"!"].concat()).is_err());
    true
}

/// The JSON body of the SQS operation that the path names, run on an engine with the queue `q`.
pub fn sqs_request(input: &[u8]) -> bool {
    let Some((head, body)) = parse_request(input) else { return false };
    with_engine(async |caller| {
        let client = Client {
            caller,
            url: "http://localhost/sqs".to_owned(),
            region: "us-east-1".to_owned(),
            trace: None,
            renderer: NotificationRenderer::new(None),
        };
        let api = Api::default();
        // This fails if an earlier input has changed the queue.
        let _ = api.handle(&client, "CreateQueue", br#"{"QueueName":"q"}"#).await;
        api.handle(&client, head.uri.path().trim_start_matches('/'), &body).await.is_ok()
    })
}

/// The form of an SNS operation, run on an engine with the topics `s` and `f.fifo`. The queue `q` subscribes to
/// `s` with a filter policy.
pub fn sns_request(input: &[u8]) -> bool {
    const SETUP: [&str; 3] = [
        "Action=CreateTopic&Name=s",
        "Action=CreateTopic&Name=f.fifo&Attributes.entry.1.key=FifoTopic&Attributes.entry.1.value=true",
        r#"Action=Subscribe&TopicArn=arn:aws:sns:r:0:s&Protocol=sqs&Endpoint=arn:aws:sqs:r:0:q&Attributes.entry.1.key=FilterPolicy&Attributes.entry.1.value={"n":[1]}"#,
    ];
    let Ok(request) = logmill_sns::Request::decode("", input) else { return false };
    with_engine(async |caller| {
        let client = Client {
            caller,
            url: "http://localhost/sns".to_owned(),
            region: "r".to_owned(),
            trace: None,
            renderer: NotificationRenderer::new(None),
        };
        let api = logmill_sns::Api::default();
        for form in SETUP {
            // This fails if an earlier input has changed the topic or the subscription.
            let _ = api.handle(&client, logmill_sns::Request::decode(form, b"").unwrap()).await;
        }
        let result = api.handle(&client, request).await;
        let xml =
            result.as_ref().map_or_else(|error| error.to_xml(""), |response| response.to_xml(""));
        assert!(xml.chars().all(logmill_sqs::is_xml_character));
        result.is_ok()
    })
}
