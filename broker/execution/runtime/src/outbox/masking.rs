//! Masks the secrets that a receiver echoes in its response, as in `invalid token: …`. A response
//! ends up in logs, dead letters and the histories of HTTP calls. Performs no IO.

use http::HeaderValue;

use super::HttpResponse;

/// The length of the shortest secret that is masked, in bytes. A shorter one would match unrelated
/// text.
const SECRET_BYTES_MIN: usize = 6;

/// Overwrites each occurrence of a secret in a response's body and headers with asterisks.
pub(super) fn mask(response: &mut HttpResponse, secret: &[u8]) {
    if secret.len() < SECRET_BYTES_MIN {
        return;
    }
    mask_text(response, secret);
    // Some JSON encoders, such as PHP's, escape slashes.
    if secret.contains(&b'/') {
        let parts: Vec<&[u8]> = secret.split(|byte| *byte == b'/').collect();
        mask_text(response, &parts.join(&br"\/"[..]));
    }
}

fn mask_text(response: &mut HttpResponse, secret: &[u8]) {
    if let Some(body) = masked(&response.body, secret, response.is_truncated) {
        response.body = body.into();
    }
    for value in response.headers.values_mut() {
        if let Some(text) = masked(value.as_bytes(), secret, false) {
            *value = HeaderValue::from_bytes(&text).expect("an asterisk is valid in a header");
        }
    }
}

/// Returns a copy of `text` with each occurrence of `secret` overwritten, or `None` if there is
/// none. If the text `is_truncated`, the start of a secret at its end is overwritten too.
fn masked(text: &[u8], secret: &[u8], is_truncated: bool) -> Option<Vec<u8>> {
    let mut masked = None;
    for start in 0..text.len() {
        let rest = &text[start..];
        let is_cut = is_truncated && rest.len() >= SECRET_BYTES_MIN && secret.starts_with(rest);
        if rest.starts_with(secret) || is_cut {
            let end = start + secret.len().min(rest.len());
            masked.get_or_insert_with(|| text.to_vec())[start..end].fill(b'*');
        }
    }
    masked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_masked_in_the_headers_and_the_body_even_if_it_is_cut_off() {
        let body = "a hunter2hunter2 b hunter".into();
        let mut response = HttpResponse { body, is_truncated: true, ..HttpResponse::default() };
        response.headers.insert("location", HeaderValue::from_static("/?t=hunter2"));
        mask(&mut response, b"hunter2");
        assert_eq!(response.body, "a ************** b ******");
        assert_eq!(response.headers["location"], "/?t=*******");
    }

    #[test]
    fn a_secret_is_masked_in_json_with_escaped_slashes() {
        let mut response = HttpResponse { body: r#""ab\/cdef""#.into(), ..HttpResponse::default() };
        mask(&mut response, b"ab/cdef");
        assert_eq!(response.body, r#""********""#);
    }
}
