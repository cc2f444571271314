//! A file that is read or written in chunks.

use bytes::Bytes;
use futures_util::stream::BoxStream;

/// A tar archive as a stream of chunks.
pub type FileStream = BoxStream<'static, std::io::Result<Bytes>>;
