//! Reads the tar archives of images and layers. It writes no file, and runs on any Unix, because `meshctl` uses it too.

mod compression;
#[cfg(test)]
mod fuzz;
mod image_archive;
pub mod layer_entry;
mod tar_reader;

pub use compression::{Compression, decompress};
pub use image_archive::{
    ArchiveError, DOCKER_MANIFEST, INDEX, ImageArchive, MAX_FILES, NAME_ANNOTATION, SUBJECT_ANNOTATION, TAG_ANNOTATION,
    listed_images, plain_name,
};
pub use tar_reader::{BLOCK_BYTES, TarEntry, TarReader, padding};
