//! Detects the compression of an archive by its magic number. Docker does the same, so images with wrong media types exist.

use std::io::{self, BufRead, Read};

/// Base-2 logarithm of the maximum zstd window, which bounds the decoder's memory.
const ZSTD_WINDOW_LOG: u32 = 27;

/// The compression of an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// A plain tar archive.
    Uncompressed,
    /// RFC 1952.
    Gzip,
    /// RFC 8878.
    Zstd,
}

impl Compression {
    /// Inspects the first bytes without consuming them.
    ///
    /// # Errors
    /// The source fails, or the compression is xz or bzip2.
    pub fn detect(archive: &mut impl BufRead) -> io::Result<Self> {
        let unsupported = |name: &str| Err(io::Error::other(format!("{name} is not supported: use gzip or zstd")));
        match archive.fill_buf()? {
            [0x1f, 0x8b, ..] => Ok(Self::Gzip),
            // RFC 8878 section 3.1: a stream may start with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Ok(Self::Zstd),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => unsupported("xz"),
            [b'B', b'Z', b'h', _, b'1', b'A', b'Y', ..] => unsupported("bzip2"),
            _ => Ok(Self::Uncompressed),
        }
    }

    /// The OCI media type of a layer with this compression.
    pub fn media_type(self) -> &'static str {
        match self {
            Self::Uncompressed => "application/vnd.oci.image.layer.v1.tar",
            Self::Gzip => "application/vnd.oci.image.layer.v1.tar+gzip",
            Self::Zstd => "application/vnd.oci.image.layer.v1.tar+zstd",
        }
    }
}

/// Returns a reader of the uncompressed archive.
///
/// # Errors
/// [`Compression::detect`] fails.
pub fn decompress<'a>(mut archive: impl BufRead + Send + 'a) -> io::Result<Box<dyn Read + Send + 'a>> {
    Ok(match Compression::detect(&mut archive)? {
        Compression::Uncompressed => Box::new(archive),
        Compression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(archive)),
        Compression::Zstd => {
            let mut decoder = zstd::Decoder::with_buffer(archive)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG)?;
            Box::new(decoder)
        }
    })
}
