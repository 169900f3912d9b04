//! Erasure coding of bodies: the Reed-Solomon [`Codec`], the [`Striping`] that maps the bytes of a
//! body to its fragments, and a streaming [`Encoder`].
//!
//! The first two are part of the disk format (docs/internals/format/rows.md). This crate does no
//! I/O and knows nothing of drives.

mod codec;
mod encoder;
#[cfg(feature = "isa-l")]
mod isal;
mod striping;

pub use codec::{Codec, self_test};
pub use encoder::{Encoder, FragmentPiece};
pub use striping::{CELL_ALIGNMENT, CellRange, Stripe, Striping};
