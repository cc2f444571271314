//! The numbers of the first and the present cluster format.

/// The newest format that this version reads.
pub const FORMAT: u32 = 9;

/// The format of clusters and nodes that declare none.
pub(crate) const fn first() -> u32 {
    1
}
