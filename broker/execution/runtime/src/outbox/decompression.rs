//! Undoes the `content-encoding` of a response, so that its secrets can be masked, and a handler
//! or a dead letter gets a readable body. Performs no IO.

use std::io::{self, Read};

use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH};

use super::{BodyCut, HttpResponse};

const PARTIAL_CONTENT: u16 = 206;
/// The maximum number of times that a body may be compressed.
const CODINGS_MAX: usize = 3;
/// The largest window of zstd that HTTP allows, as a power of two (RFC 9659). It bounds the memory
/// of the decoder.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
const BROTLI_BUFFER_BYTES: usize = 8 << 10;

/// A compression format of HTTP.
#[derive(Clone, Copy)]
enum Coding {
    Gzip,
    Deflate,
    Brotli,
    Zstd,
}

impl Coding {
    /// Returns `None` for a name that stands for no known compression, such as `identity`.
    fn from_name(name: &[u8]) -> Option<Self> {
        match &name.trim_ascii().to_ascii_lowercase()[..] {
            b"gzip" | b"x-gzip" => Some(Self::Gzip),
            b"deflate" => Some(Self::Deflate),
            b"br" => Some(Self::Brotli),
            b"zstd" => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Appends up to `bytes_max` decompressed bytes to `output`, even if an error follows them.
    fn decode(self, input: &[u8], bytes_max: usize, output: &mut Vec<u8>) -> io::Result<usize> {
        let decoder: Box<dyn Read + '_> = match self {
            Self::Gzip => Box::new(MultiGzDecoder::new(input)),
            Self::Deflate if has_zlib_header(input) => Box::new(ZlibDecoder::new(input)),
            // Some servers omit the header that the standard requires (RFC 9110, section 8.4.1.2).
            Self::Deflate => Box::new(DeflateDecoder::new(input)),
            Self::Brotli => {
                Box::new(brotli_decompressor::Decompressor::new(input, BROTLI_BUFFER_BYTES))
            }
            Self::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(input)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
        };
        decoder.take(bytes_max as u64).read_to_end(output)
    }
}

fn has_zlib_header(input: &[u8]) -> bool {
    matches!(*input, [a, b, ..] if a & 0x0f == 8 && u16::from_be_bytes([a, b]).is_multiple_of(31))
}

/// Returns the formats in which a response's body was compressed, in that order. An empty body, as
/// for `HEAD`, has none. Neither has a range of a compressed file, which cannot be decompressed.
fn codings(response: &HttpResponse) -> Vec<Coding> {
    if response.body.is_empty() || response.status == PARTIAL_CONTENT {
        return Vec::new();
    }
    let lists = response.headers.get_all(CONTENT_ENCODING).iter();
    let names = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
    names.filter_map(Coding::from_name).collect()
}

/// Whether the broker decompresses this response before a handler gets it.
pub fn is_compressed(response: &HttpResponse) -> bool {
    !codings(response).is_empty()
}

/// Replaces a compressed body with up to `bytes_max` bytes of its content, and adjusts the headers.
/// If that is not all of the content, the response is [cut](HttpResponse::cut).
pub(super) fn decompress(response: &mut HttpResponse, bytes_max: usize) {
    let codings = codings(response);
    if codings.is_empty() {
        return;
    }
    if codings.len() > CODINGS_MAX {
        response.body.clear();
        let why = format!("it is compressed more than {CODINGS_MAX} times");
        response.cut = Some(BodyCut::Corrupt(why));
        return;
    }

    for coding in codings.into_iter().rev() {
        let mut content = Vec::new();
        let cut = match coding.decode(&response.body, bytes_max + 1, &mut content) {
            _ if content.len() > bytes_max => Some(BodyCut::TooLarge),
            Ok(_) => None,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Some(BodyCut::Incomplete),
            Err(error) => Some(BodyCut::Corrupt(error.to_string())),
        };
        content.truncate(bytes_max);
        response.body = content.into();
        // An earlier cut is the cause of this one.
        response.cut = response.cut.take().or(cut);
    }
    response.headers.remove(CONTENT_ENCODING);
    response.headers.insert(CONTENT_LENGTH, response.body.len().into());
}

#[cfg(test)]
pub(super) mod tests {
    use flate2::Compression;
    use flate2::bufread::{DeflateEncoder, GzEncoder, ZlibEncoder};

    use super::*;

    const TEXT: &[u8] = b"hello, hello";

    fn read(mut encoder: impl Read) -> Vec<u8> {
        let mut bytes = Vec::new();
        encoder.read_to_end(&mut bytes).unwrap();
        bytes
    }

    pub(in crate::outbox) fn gzip(content: &[u8]) -> Vec<u8> {
        read(GzEncoder::new(content, Compression::fast()))
    }

    pub(in crate::outbox) fn response(coding: &str, body: &[u8]) -> HttpResponse {
        let mut response = HttpResponse { body: body.to_vec().into(), ..HttpResponse::default() };
        response.headers.insert(CONTENT_ENCODING, coding.parse().unwrap());
        response
    }

    fn decompressed(mut response: HttpResponse, bytes_max: usize) -> HttpResponse {
        decompress(&mut response, bytes_max);
        response
    }

    fn samples() -> [(&'static str, Vec<u8>); 7] {
        [
            ("gzip", gzip(TEXT)),
            ("X-GZIP", [gzip(&TEXT[..5]), gzip(&TEXT[5..])].concat()),
            ("deflate", read(ZlibEncoder::new(TEXT, Compression::fast()))),
            ("deflate", read(DeflateEncoder::new(TEXT, Compression::fast()))),
            ("br", [&b"\x8b\x05\x80"[..], TEXT, b"\x03"].concat()),
            ("zstd", zstd::encode_all(TEXT, 1).unwrap()),
            ("zstd, identity, gzip", gzip(&zstd::encode_all(TEXT, 1).unwrap())),
        ]
    }

    #[test]
    fn a_body_is_decompressed_and_its_headers_describe_the_result() {
        for (coding, body) in samples() {
            let response = decompressed(response(coding, &body), 100);
            assert_eq!((&response.body[..], response.cut), (TEXT, None), "{coding}");
            assert_eq!(response.headers.get(CONTENT_ENCODING), None);
            assert_eq!(response.headers[CONTENT_LENGTH], "12");
        }
    }

    #[test]
    fn a_part_of_a_compressed_body_is_never_taken_for_the_whole() {
        for (coding, body) in samples() {
            let response = decompressed(response(coding, &body[..body.len() - 2]), 100);
            assert!(response.cut.is_some(), "{coding}");
        }
        let plain = decompressed(response("gzip", TEXT), 100);
        assert!(matches!(plain.cut, Some(BodyCut::Corrupt(_))), "{plain:?}");
    }

    #[test]
    fn decompression_stops_at_the_limit() {
        let body = gzip(&[0; 100_000]);
        for (bytes_max, cut) in [(100_000, None), (1000, Some(BodyCut::TooLarge))] {
            let response = decompressed(response("gzip", &body), bytes_max);
            assert_eq!((response.body.len(), response.cut), (bytes_max, cut));
        }
        let nested = (0..4).fold(TEXT.to_vec(), |body, _| gzip(&body));
        assert!(decompressed(response("gzip,gzip,gzip,gzip", &nested), 1000).cut.is_some());
    }

    #[test]
    fn an_empty_body_a_range_and_an_unknown_coding_stay_as_they_are() {
        let range = HttpResponse { status: PARTIAL_CONTENT, ..response("gzip", TEXT) };
        for before in [response("gzip", b""), range, response("utf-8", TEXT)] {
            let after = decompressed(before.clone(), 100);
            assert_eq!((after.headers, after.body, after.cut), (before.headers, before.body, None));
        }
    }
}
