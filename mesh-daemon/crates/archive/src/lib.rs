//! Reads the tar archives of images and layers. It writes no file, and runs on any Unix, because `meshctl` uses it too.

mod compression;
#[cfg(test)]
mod fuzz;
pub mod layer_entry;
mod tar_reader;

pub use compression::{Compression, decompress};
pub use tar_reader::{BLOCK_BYTES, TarEntry, TarReader, padding};
