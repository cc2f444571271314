//! Compresses assignments that many nodes receive. gRPC's own compression would do that once for each of them.

use bytes::Bytes;
use zstd::zstd_safe::{MAGICNUMBER, get_frame_content_size};

use super::limits::MAX_MESSAGE;
use super::status::{Code, RpcError};

/// A body of assignments for the nodes that [read zstd](super::Hello::reads_zstd). After a failure it stays as it is, which they read too.
#[must_use]
pub fn compress(json: &Bytes) -> Bytes {
    zstd::bulk::compress(json, zstd::DEFAULT_COMPRESSION_LEVEL).map_or_else(|_| json.clone(), Bytes::from)
}

/// The JSON in a body of assignments, which may be compressed.
///
/// # Errors
///
/// If its frame is damaged, or holds more than [`MAX_MESSAGE`].
pub fn decompress(body: Bytes) -> Result<Bytes, RpcError> {
    if !body.starts_with(&MAGICNUMBER.to_le_bytes()) {
        return Ok(body);
    }
    let size = get_frame_content_size(&body).ok().flatten().and_then(|size| usize::try_from(size).ok());
    let size = size.filter(|size| *size <= MAX_MESSAGE).ok_or_else(|| {
        RpcError::new(
            Code::ResourceExhausted,
            format!("compressed assignments must state a size of at most {MAX_MESSAGE} bytes"),
        )
    })?;
    let json = zstd::bulk::decompress(&body, size);
    json.map(Bytes::from)
        .map_err(|error| RpcError::new(Code::InvalidArgument, format!("compressed assignments: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_never_expanded_beyond_the_size_of_a_message() {
        let json = |bytes| Bytes::from(vec![b' '; bytes]);
        let whole = compress(&json(MAX_MESSAGE));
        for (what, body, expected) in [
            ("plain", json(7), Ok(7)),
            ("the largest", whole.clone(), Ok(MAX_MESSAGE)),
            ("too large", compress(&json(MAX_MESSAGE + 1)), Err(Code::ResourceExhausted)),
            (
                "without a size",
                zstd::encode_all(&json(MAX_MESSAGE + 1)[..], 1).unwrap().into(),
                Err(Code::ResourceExhausted),
            ),
            ("two frames", whole.repeat(2).into(), Err(Code::InvalidArgument)),
            ("cut off", whole.slice(..whole.len() - 1), Err(Code::InvalidArgument)),
        ] {
            assert_eq!(decompress(body).map(|json| json.len()).map_err(|error| error.code), expected, "{what}");
        }
    }
}
