//! Writes and reads the snapshot image of a state that implements `Serialize` and `Deserialize`.

mod flavors;
mod pipe;

use std::any::{Any, type_name};
use std::cell::RefCell;
use std::error::Error;
use std::io::{self, BufReader, Read, Write};
use std::sync::{Arc, Mutex};

use serde::Serialize;
use serde::de::DeserializeOwned;

use self::flavors::{Blocks, Reader, Writer};
use self::pipe::read_while_writing;
use super::budget::Budget;
use super::canonical;
use super::check::{RoundTrip, Unfit, check_with};
use super::remedy::{STORED, UNCHECKED_IMAGE};
use super::self_describing::keeping_order;
use super::shape::images::{StateShape, StateTypes, read_as, scoped};
use super::shape::trace::Traceable;
use crate::panics::catch;
use crate::sync::lock;
use crate::{SnapshotView, versions};

/// Implements [`StateMachine::snapshot`](crate::StateMachine::snapshot): clones `state`, and returns a
/// view that writes the clone with `postcard` and reads it back. [`restore_into`] reads the image.
///
/// No command is applied while the state is being cloned. So a large state should be cheap to clone: use a
/// [persistent collection](crate::guide::state_machine#large-states), such as `imbl::OrdMap`. The image is
/// streamed, and is never in memory as a whole.
///
/// postcard can write some types that it cannot read, such as `serde_json::Value`. So the view decodes the
/// image while it writes it, which needs memory for one more copy of the state. If the image cannot be
/// decoded, has leftover bytes or changes a variant, the node [refuses the snapshot][refused] and keeps its
/// log. Wrap such a type in [`SelfDescribing`](crate::SelfDescribing).
///
/// If `snapshot` calls this function, the nodes also compare a hash of their states, and the image records its
/// type. So `state` must be equal on all nodes, apart from the order within maps and sets.
///
/// A field that is added in a later version of the state machine must be marked with [`Since`](crate::Since).
///
/// [refused]: crate::guide::types#a-refused-snapshot
///
/// ```
/// let stock = imbl::OrdMap::unit("bolt".to_owned(), 7_u64);
/// let mut image = Vec::new();
/// raft_rsm::checked_snapshot_of(&stock).write_to(&mut image)?;
///
/// let mut restored = imbl::OrdMap::<String, u64>::new();
/// raft_rsm::restore_into(&mut restored, &mut image.as_slice())?;
/// assert_eq!(restored, stock);
/// # Ok::<(), std::io::Error>(())
/// ```
#[must_use]
pub fn checked_snapshot_of<T>(state: &T) -> Box<dyn SnapshotView>
where
    T: Serialize + DeserializeOwned + Clone + Send + 'static,
{
    let view = CheckedView(Arc::new(Mutex::new(state.clone())));
    CREATED.with_borrow_mut(|created| created.iter_mut().for_each(|it| it.push(view.clone())));
    Box::new(view)
}

/// The view of [`checked_snapshot_of`].
#[derive(Clone)]
struct CheckedView(Arc<Mutex<dyn CheckedState>>);

thread_local! {
    /// Is set during [`CheckedParts::created_by`].
    static CREATED: RefCell<Option<Vec<CheckedView>>> = const { RefCell::new(None) };
}

/// The views of [`checked_snapshot_of`] within a machine's view, which may compress them or join several.
pub(crate) struct CheckedParts(Vec<CheckedView>);

impl CheckedParts {
    pub(crate) fn created_by<T>(snapshot: impl FnOnce() -> T) -> (T, CheckedParts) {
        let (view, created) = scoped(&CREATED, Some(Vec::new()), snapshot);
        (view, CheckedParts(created.unwrap_or_default()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn are_small(&self) -> bool {
        matches!(&self.0[..], [part] if lock(&part.0).is_small())
    }

    pub(crate) fn types_in(&self, view: &dyn SnapshotView) -> StateTypes {
        let mut shapes = Vec::new();
        for shape in self.0.iter().map(|part| lock(&part.0).shape()) {
            if !shapes.contains(&shape) {
                shapes.push(shape);
            }
        }
        StateTypes { shapes, is_whole: <dyn Any>::is::<CheckedView>(view) }
    }

    /// Returns `None` without a part, or if a part has no hash. The order of the parts does not count.
    pub(crate) fn hash(&self) -> Option<u32> {
        let hashes = self.0.iter().map(|part| lock(&part.0).canonical_hash());
        hashes.reduce(|sum, hash| Some(sum?.wrapping_add(hash?)))?
    }
}

impl SnapshotView for CheckedView {
    fn write_to(&self, image: &mut dyn Write) -> io::Result<()> {
        lock(&self.0).write_checked(image)
    }
}

/// Discards this many bytes, and then fails.
struct Sample(usize);

/// A state of this size is hashed and read back within milliseconds.
const SMALL_BYTES: usize = 256 * 1024;

impl Write for Sample {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 = self.0.checked_sub(bytes.len()).ok_or(io::ErrorKind::WriteZero)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

trait CheckedState: Send {
    fn shape(&self) -> StateShape;

    fn is_small(&self) -> bool;

    /// Returns `None` if a small state is unfit for a snapshot, because the corrected type will have other bytes.
    fn canonical_hash(&self) -> Option<u32>;

    fn write_checked(&self, image: &mut dyn Write) -> io::Result<()>;
}

impl<T: Serialize + DeserializeOwned + Send + 'static> CheckedState for T {
    fn shape(&self) -> StateShape {
        StateShape::of(Traceable::of::<T>())
    }

    fn is_small(&self) -> bool {
        catch("`Serialize`", || write(self, &mut Sample(SMALL_BYTES)).is_ok()) == Ok(true)
    }

    fn canonical_hash(&self) -> Option<u32> {
        if self.is_small() && self.write_checked(&mut io::sink()).is_err() {
            return None;
        }
        catch("`Serialize`", || canonical::hash_of(self)).ok()?.ok()
    }

    fn write_checked(&self, image: &mut dyn Write) -> io::Result<()> {
        let version = versions::written();
        let trial = |probe| {
            let tried = write_and_read(self, &mut io::sink(), |image| {
                let budget = Budget::for_read_back().with_probe(probe);
                RoundTrip::new(version, read_back::<T>(image, &budget).ok(), budget)
            });
            tried.map_err(|error| {
                UnfitState::cause_of(&error)
                    .map_or_else(|| Unfit::Failed(error.to_string()), |it| it.problem)
            })
        };
        check_with(self, &trial).map_err(refusal::<T>)?;
        let read = |image: &mut dyn Read| read_back::<T>(image, &Budget::for_read_back()).map(drop);
        write_and_read(self, image, read)?.map_err(refusal::<T>)
    }
}

/// Implements [`StateMachine::restore`](crate::StateMachine::restore): replaces `state` with the state
/// in an image of [`checked_snapshot_of`]. A field with `#[serde(skip)]` gets its default
/// value.
///
/// The image is streamed. But some types, such as a UUID, deserialize from borrowed bytes, and those bytes stay
/// in memory until this function returns. The old state is dropped after the new one is complete.
///
/// # Errors
/// The image cannot be read, or does not contain exactly one `T`. A node that knows which type has written the
/// image also refuses a `T` that would misread it, for example after two fields were swapped. After any error,
/// `state` is unchanged. Types are compared only on the thread on which the node calls the machine. A field that
/// was added or removed within a collection, an option or an enum is noticed only if a value does not decode.
pub fn restore_into<T: DeserializeOwned>(state: &mut T, image: &mut dyn Read) -> io::Result<()> {
    let mut decoded = Err(ContentError::Decoding(postcard::Error::DeserializeUnexpectedEnd));
    let change = read_as(Traceable::of::<T>(), &mut || {
        decoded = read(image, |postcard| T::deserialize(postcard))?;
        Ok(())
    })?;
    *state = decoded.map_err(|error| error.for_restore(type_name::<T>(), change))?;
    Ok(())
}

/// Why an image does not contain exactly one state.
#[derive(Debug, PartialEq, thiserror::Error)]
enum ContentError {
    #[error(transparent)]
    Decoding(postcard::Error),
    #[error("more bytes follow the state")]
    TooLong,
}

impl ContentError {
    fn needs_wrapper(&self) -> bool {
        *self == ContentError::Decoding(postcard::Error::WontImplement)
    }

    fn for_restore(&self, state_type: &str, change: Option<String>) -> io::Error {
        let remedy = if self.needs_wrapper() { UNCHECKED_IMAGE } else { STORED };
        let change = change.map_or_default(|change| format!("{change}; "));
        let text = format!("the image does not hold a `{state_type}`: {self}; {change}{remedy}");
        io::Error::new(io::ErrorKind::InvalidData, text)
    }

    fn for_read_back(&self, budget: &Budget, state_type: &str) -> Unfit {
        let problem = match self {
            ContentError::Decoding(error) => budget.explain(error, state_type),
            ContentError::TooLong => self.to_string(),
        };
        if self.needs_wrapper() { Unfit::Failed(problem) } else { Unfit::Unreadable(problem) }
    }
}

/// The error with which a view refuses its state. Unlike other errors of a view, it does not stop the node.
#[derive(Clone, Debug, thiserror::Error)]
#[error("a snapshot of `{state_type}` would be unreadable: {problem}")]
pub(crate) struct UnfitState {
    pub(crate) state_type: &'static str,
    pub(crate) problem: Unfit,
}

impl UnfitState {
    /// Finds a refusal among the causes of `error`, because a user's view may wrap ours.
    pub(crate) fn cause_of(error: &io::Error) -> Option<UnfitState> {
        let mut cause: &(dyn Error + 'static) = error;
        while !cause.is::<UnfitState>() {
            // The `source` of an `io::Error` would skip the error that it contains.
            cause = match cause.downcast_ref::<io::Error>() {
                Some(error) => error.get_ref()?,
                None => cause.source()?,
            };
        }
        cause.downcast_ref().cloned()
    }
}

fn refusal<T>(problem: Unfit) -> io::Error {
    io::Error::other(UnfitState { state_type: type_name::<T>(), problem })
}

fn write<T: Serialize>(state: &T, image: &mut dyn Write) -> io::Result<()> {
    let mut writer = Writer::new(image);
    let serialized = keeping_order(|| postcard::serialize_with_flavor(state, &mut writer));
    writer.finish()?;
    serialized.map_err(|error| refusal::<T>(Unfit::Failed(error.to_string())))
}

/// Writes `state` to `image`, and returns the result that `read` computes from the same bytes.
fn write_and_read<T: Serialize, R: Send>(
    state: &T,
    image: &mut dyn Write,
    read: impl FnOnce(&mut dyn Read) -> R + Send,
) -> io::Result<R> {
    let version = versions::written();
    let mut result = Err(Unfit::NoThread);
    let read = Box::new(|image: &mut dyn Read| {
        let read = || versions::read_in(version, || read(image));
        result = catch("`Deserialize`", read).map_err(Unfit::Failed);
    });
    read_while_writing(image, &|image| write(state, image), read)?;
    result.map_err(refusal::<T>)
}

fn read_back<T: DeserializeOwned>(image: &mut dyn Read, budget: &Budget) -> Result<T, Unfit> {
    let decoded = read(image, |postcard| T::deserialize(budget.limit(postcard)));
    if budget.exceeded().is_some() {
        return Err(Unfit::TooDeep);
    }
    let decoded = decoded.map_err(|error| Unfit::Failed(error.to_string()))?;
    decoded.map_err(|error| error.for_read_back(budget, type_name::<T>()))
}

/// Decodes a whole image. The outer error comes from `image` itself, and the inner error from its content.
fn read<T>(
    image: &mut dyn Read,
    decode: impl for<'de> FnOnce(&mut postcard::Deserializer<'de, Reader<'de>>) -> postcard::Result<T>,
) -> io::Result<Result<T, ContentError>> {
    let mut image = BufReader::new(image);
    let mut failed = None;
    let mut blocks = Blocks::default();
    let decoded = decode(&mut postcard::Deserializer::from_flavor(Reader::new(
        &mut image,
        &mut failed,
        &mut blocks,
    )));
    if decoded.is_ok() && image.bytes().next().transpose()?.is_some() {
        return Ok(Err(ContentError::TooLong));
    }
    failed.map_or(Ok(decoded.map_err(ContentError::Decoding)), Err)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer};

    use super::flavors::BLOCK_BYTES;
    use super::*;
    use crate::versions::{read_in, write_in};

    /// Asks for a borrowed string, as the types for dates and URLs do.
    #[derive(Clone, Debug, PartialEq, Serialize)]
    struct Borrowing(String);

    impl<'de> Deserialize<'de> for Borrowing {
        fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Borrowing, D::Error> {
            <&str>::deserialize(from).map(|text| Borrowing(text.to_owned()))
        }
    }

    #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
    struct State {
        prices: BTreeMap<String, (f64, char)>,
        notes: Vec<Borrowing>,
        #[serde(with = "crate::Since::<2>")]
        added: u8,
    }

    fn state(note_lengths: &[usize]) -> State {
        let notes = note_lengths.iter().map(|len| Borrowing("n".repeat(*len))).collect();
        State { prices: [("bolt".to_owned(), (0.5, '€'))].into(), notes, added: 0 }
    }

    fn image_of(state: &State) -> Vec<u8> {
        let mut image = Vec::new();
        checked_snapshot_of(state).write_to(&mut image).unwrap();
        image
    }

    fn restored(mut image: &[u8]) -> io::Result<State> {
        let mut state = State::default();
        restore_into(&mut state, &mut image).map(|()| state)
    }

    #[test]
    fn image_is_postcard_and_restores_the_state() {
        let state = state(&[0, 3, BLOCK_BYTES - 3, 1, 3 * BLOCK_BYTES, 2]);
        assert_eq!(image_of(&state), postcard::to_allocvec(&state).unwrap());
        assert_eq!(restored(&image_of(&state)).unwrap(), state);
    }

    #[test]
    fn image_of_earlier_version_lacks_later_fields() {
        let (image, _) = write_in(1, || image_of(&state(&[BLOCK_BYTES])));
        assert_eq!(image.len() + 1, image_of(&state(&[BLOCK_BYTES])).len());
        assert_eq!(read_in(1, || restored(&image)).unwrap(), state(&[BLOCK_BYTES]));
    }

    #[test]
    fn short_or_long_image_is_refused_and_changes_nothing() {
        let whole = image_of(&state(&[2]));
        let long = [&whole[..], &[0]].concat();
        for mut image in (0..whole.len()).map(|len| &whole[..len]).chain([&long[..]]) {
            let mut kept = state(&[7]);
            let error = restore_into(&mut kept, &mut image).unwrap_err();
            assert_eq!((error.kind(), kept), (io::ErrorKind::InvalidData, state(&[7])));
        }
    }

    #[test]
    fn damaged_length_reserves_no_memory() {
        let huge = postcard::to_allocvec(&(usize::MAX / 2)).unwrap();
        for before in [&[][..], &[1], &[0], &[0, 1]] {
            assert!(restored(&[before, &huge, b"rest"].concat()).is_err());
        }
    }

    #[test]
    fn errors_of_the_disk_keep_their_kind() {
        struct Broken;
        impl Read for Broken {
            fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
                Err(io::ErrorKind::PermissionDenied.into())
            }
        }
        let error = restore_into(&mut State::default(), &mut Broken).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        for len in [1, BLOCK_BYTES] {
            let view = checked_snapshot_of(&state(&[len]));
            let error = view.write_to(&mut &mut vec![0; len][..]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::WriteZero);
        }
    }

    test_support::properties! {
        fn any_image_is_refused_or_written_back(image: Vec<u8>) -> bool {
            restored(&image).ok().is_none_or(|state| image_of(&state).len() <= image.len())
        }
    }
}
