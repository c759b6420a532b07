//! Access to data: the inputs, the intermediate files between map and reduce, and the results. All
//! of them are accessed through the crate `object_store`, so local folders and buckets work alike.
//!
//! | file | content |
//! |---|---|
//! | `data/location.rs` | places in a store, by path or URL: read, list, delete |
//! | `data/object.rs` | atomic writes of large objects |
//! | `data/patterns.rs` | the search for the files that a pattern or a folder names |
//! | `data/listings.rs` | the contents of folders, with few requests to a bucket |
//! | `data/inputs.rs` | the splits of the inputs |
//! | `data/sample.rs` | a sample of the lines of the inputs |
//! | `data/shares.rs` | the check that a worker sees the same files as `submit` |
//! | `data/stamp.rs` | the state of an input at the submission, as a part of its URL |
//! | `data/reader.rs` | reading the bytes of an input, and detecting that it has changed |
//! | `data/lines.rs` | reading the lines of a part of a file, in bounded pieces |
//! | `data/whole.rs` | reading a whole file, which may be compressed or in UTF-16 |
//! | `data/compression.rs` | decompressing gzip, bzip2 and zstd |
//! | `data/charset.rs` | converting text to UTF-8, and checking it |
//! | `data/signature.rs` | refusing archives and documents |
//! | `data/text_options.rs` | the options that name the encoding and the line ends of a text |
//! | `data/encode.rs` | the encoding of keys and values |
//! | `data/run.rs` | the format of a sorted run, which a map task writes and reduce tasks read |
//! | `data/catalogues.rs` | a cache of the positions of the partitions in the runs |
//! | `data/merge.rs` | the merge of many sorted runs |
//! | `data/layout.rs` | the names of all files that a job writes |
//! | `data/privacy.rs` | the modes of local intermediate files |
//! | `data/publish.rs` | the final names of the results |
//! | `data/format.rs` | the format of keys in messages |
//! | `data/wait.rs` | waiting for a store's future on the calling thread |
//!
//! All functions are synchronous, because `data/wait.rs` drives each future of a store on the
//! calling thread. Local files are read and written by this thread itself. The stores of the
//! `cloud` feature need a tokio runtime. The functions here block their thread, so call them on a
//! thread outside that runtime, and enter the runtime's handle on that thread first.

mod catalogues;
#[cfg(test)]
mod change_tests;
mod charset;
mod compression;
mod encode;
mod format;
mod inputs;
mod layout;
mod lines;
mod listings;
mod location;
mod merge;
mod object;
mod patterns;
mod privacy;
mod publish;
mod reader;
mod run;
mod sample;
mod shares;
mod signature;
mod stamp;
mod text_options;
mod wait;
mod whole;

pub(crate) use catalogues::{Catalogues, MapOutput};
pub(crate) use charset::between_marks;
pub(crate) use encode::{
    COMBINED_BYTES_MAX, ENCODED_BYTES_MAX, encoded_bytes, long_key, stable_hash,
};
pub(crate) use format::format_key;
pub(crate) use inputs::stamped_splits;
pub use inputs::{InputError, SPLIT_BYTES_MAX, SPLITS_MAX, splits};
pub(crate) use layout::Layout;
pub(crate) use lines::Pieces;
pub use location::{DataError, Location, Stores};
pub(crate) use merge::{Merge, Source};
pub(crate) use object::ObjectWriter;
pub(crate) use publish::{Contents, abandon, contents, publish};
pub use publish::{clear, is_empty};
pub(crate) use reader::Reader;
pub(crate) use run::{Run, RunWriter};
pub(crate) use sample::sample_lines;
pub(crate) use shares::{ShareCheck, mark, unmark, with_advice};
pub(crate) use stamp::Stamp;
pub(crate) use text_options::TextOptions;
pub(crate) use wait::wait;
pub(crate) use whole::Whole;
