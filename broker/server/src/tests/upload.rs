//! Upload streams: bad modules are rejected.

use logmill_wire::{Response, StreamKind, Upload};

use super::support::{Client, Site, Stream};

async fn upload(client: &Client, length: u64, bytes: &[u8]) -> Stream {
    let mut stream = client.open_with(StreamKind::Upload, &Upload::for_module(length)).await;
    stream.send_bytes(bytes).await;
    stream.send.finish().unwrap();
    stream
}

#[tokio::test]
async fn bytes_that_are_not_wasm_are_rejected() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    for bytes in [&b"#!/bin/sh"[..], b"", b"\0asm\x01\0\0\0"] {
        let mut stream = upload(&client, bytes.len() as u64, bytes).await;
        let fault = stream.reply::<Response>().await.unwrap_err();
        assert_eq!(fault.code.number(), 32, "{}", fault.text);
        assert!(fault.no_side_effects);
    }
}

#[tokio::test]
async fn an_upload_must_have_its_announced_length() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    for (length, bytes, says) in
        [(10, &b"short"[..], "got 5"), (3, b"longer than that", "got more")]
    {
        let mut stream = upload(&client, length, bytes).await;
        let fault = stream.reply::<Response>().await.unwrap_err();
        assert_eq!(fault.code.number(), 2, "{}", fault.text);
        assert!(fault.text.contains(says), "{}", fault.text);
    }
}

#[tokio::test]
async fn a_too_large_module_is_rejected_before_it_is_sent() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    for length in [(64 << 20) + 1, u64::MAX] {
        let mut stream = client.open_with(StreamKind::Upload, &Upload::for_module(length)).await;
        let fault = stream.reply::<Response>().await.unwrap_err();
        assert_eq!(fault.code.number(), 32, "{}", fault.text);
    }
}
