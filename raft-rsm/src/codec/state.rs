//! Writes and reads the snapshot image of a state that implements `Serialize` and `Deserialize`.

use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};

use postcard::{de_flavors, ser_flavors};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::SnapshotView;

/// The `size_hint` that [`Reader`] gives to postcard. A sequence preallocates memory for its items only if
/// its length is at most this number, so a damaged length cannot cause a huge allocation.
const RESERVED_ITEMS_MAX: usize = 4096;

/// The minimum size of a [`Block`], in bytes.
const BLOCK_BYTES: usize = 64 * 1024;

/// Implements [`StateMachine::snapshot`](crate::StateMachine::snapshot): clones `state`, and returns a
/// view that writes the clone with `postcard`. [`restore_into`] reads the image.
///
/// No command is applied while the state is being cloned. So a large state should be cheap to clone: use a
/// persistent collection, or an `Arc` that `apply` changes through `Arc::make_mut`. The image is streamed, and
/// is never in memory as a whole.
///
/// The state must follow the same rules as a command. Attributes such as `flatten`, `untagged` and
/// `skip_serializing_if` do not work, and a field that is added in a later version of the state machine must
/// be marked with [`Since`](crate::Since).
///
/// ```
/// # use std::collections::BTreeMap;
/// let stock = BTreeMap::from([("bolt".to_owned(), 7_u64)]);
/// let mut image = Vec::new();
/// raft_rsm::snapshot_of(&stock).write_to(&mut image)?;
///
/// let mut restored = BTreeMap::new();
/// raft_rsm::restore_into(&mut restored, &mut image.as_slice())?;
/// assert_eq!(restored, stock);
/// # Ok::<(), std::io::Error>(())
/// ```
#[must_use]
pub fn snapshot_of<T: Serialize + Clone + Send + 'static>(state: &T) -> Box<dyn SnapshotView> {
    let state = state.clone();
    Box::new(move |image: &mut dyn Write| {
        let mut writer = Writer { image: BufWriter::new(image), error: None };
        match postcard::serialize_with_flavor(&state, &mut writer) {
            Ok(()) => writer.image.flush(),
            Err(error) => Err(writer.error.unwrap_or_else(|| {
                io::Error::other(format!("postcard cannot serialize the state: {error}"))
            })),
        }
    })
}

/// Implements [`StateMachine::restore`](crate::StateMachine::restore): replaces `state` with the state
/// in an image of [`snapshot_of`]. A field with `#[serde(skip)]` gets its default value.
///
/// The image is streamed. But some types, such as a UUID, deserialize from borrowed bytes, and those bytes stay
/// in memory until this function returns. The old state is dropped after the new one is complete.
///
/// # Errors
/// The image cannot be read, or does not contain exactly one `T`. `state` is unchanged then.
pub fn restore_into<T: DeserializeOwned>(state: &mut T, image: &mut dyn Read) -> io::Result<()> {
    let invalid = |problem: String| {
        let text = format!("the image does not hold a `{}`: {problem}", std::any::type_name::<T>());
        io::Error::new(io::ErrorKind::InvalidData, text)
    };
    let mut image = BufReader::new(image);
    let mut failed = None;
    let mut blocks = Blocks(None);
    let reader = Reader {
        image: &mut image,
        error: &mut failed,
        value: Vec::new(),
        free: &mut [],
        next_block: Some(&mut blocks),
    };
    let read = T::deserialize(&mut postcard::Deserializer::from_flavor(reader));
    let read = read.map_err(|error| failed.unwrap_or_else(|| invalid(error.to_string())))?;
    if image.bytes().next().transpose()?.is_some() {
        return Err(invalid("more bytes follow the state".to_owned()));
    }
    *state = read;
    Ok(())
}

struct Writer<'w> {
    image: BufWriter<&'w mut dyn Write>,
    /// The I/O error that made writing fail. It is kept here because a `postcard` error cannot carry a cause.
    error: Option<io::Error>,
}

impl ser_flavors::Flavor for &mut Writer<'_> {
    type Output = ();

    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.try_extend(&[byte])
    }

    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.image.write_all(bytes).map_err(|error| {
            self.error = Some(error);
            postcard::Error::SerializeBufferFull
        })
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

/// Lets postcard read from an image. `postcard::from_io` cannot be used, because it needs one buffer for all
/// strings of the state, and their total size is not known in advance.
struct Reader<'de> {
    image: &'de mut dyn BufRead,
    /// The I/O error that made reading fail. It stays `None` if the image merely ends too early.
    error: &'de mut Option<io::Error>,
    /// A scratch buffer for the string or number that was read last.
    value: Vec<u8>,
    /// The unused part of the newest [`Block`].
    free: &'de mut [u8],
    next_block: Option<&'de mut Blocks>,
}

/// A linked list of blocks. Unlike a `Vec`, it can grow while the earlier blocks are borrowed.
struct Blocks(Option<Box<Block>>);

/// Owns bytes that were copied from the image, so that deserialized values can borrow from them.
struct Block {
    bytes: Vec<u8>,
    rest: Blocks,
}

impl Drop for Blocks {
    /// Frees the blocks in a loop. The default drop is recursive, and would overflow the stack on a long list.
    fn drop(&mut self) {
        while let Some(mut block) = self.0.take() {
            self.0 = block.rest.0.take();
        }
    }
}

impl Reader<'_> {
    fn fail(&mut self, error: io::Error) -> postcard::Error {
        *self.error = Some(error).filter(|error| error.kind() != io::ErrorKind::UnexpectedEof);
        postcard::Error::DeserializeUnexpectedEnd
    }
}

impl<'de> de_flavors::Flavor<'de> for Reader<'de> {
    type Remainder = ();
    type Source = ();

    fn pop(&mut self) -> postcard::Result<u8> {
        let mut byte = [0];
        self.image.read_exact(&mut byte).map_err(|error| self.fail(error))?;
        Ok(byte[0])
    }

    fn size_hint(&self) -> Option<usize> {
        Some(RESERVED_ITEMS_MAX)
    }

    /// Grows the buffer only as bytes are read. Allocating `len` bytes up front could exhaust the memory,
    /// because `len` comes from the image and may be damaged.
    fn try_take_n_temp<'a>(&'a mut self, len: usize) -> postcard::Result<&'a [u8]>
    where
        'de: 'a,
    {
        self.value.clear();
        match (&mut self.image).take(len as u64).read_to_end(&mut self.value) {
            Ok(read) if read == len => Ok(&self.value),
            Ok(_) => Err(postcard::Error::DeserializeUnexpectedEnd),
            Err(error) => Err(self.fail(error)),
        }
    }

    fn try_take_n(&mut self, len: usize) -> postcard::Result<&'de [u8]> {
        self.try_take_n_temp(len)?;
        if self.free.len() < len
            && let Some(Blocks(next)) = self.next_block.take()
        {
            let block = Block { bytes: vec![0; len.max(BLOCK_BYTES)], rest: Blocks(None) };
            let Block { bytes, rest } = &mut **next.insert(Box::new(block));
            self.free = bytes;
            self.next_block = Some(rest);
        }
        let taken = self.free.split_off_mut(..len).ok_or(postcard::Error::WontImplement)?;
        taken.copy_from_slice(&self.value);
        Ok(taken)
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer};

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
        snapshot_of(state).write_to(&mut image).unwrap();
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
        let (image, _) = write_in(1, || image_of(&state(&[1])));
        assert_eq!(image.len() + 1, image_of(&state(&[1])).len());
        assert_eq!(read_in(1, || restored(&image)).unwrap(), state(&[1]));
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
            let error = snapshot_of(&state(&[len])).write_to(&mut &mut [0; 4][..]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::WriteZero);
        }
    }

    quickcheck::quickcheck! {
        fn any_image_is_refused_or_written_back(image: Vec<u8>) -> bool {
            restored(&image).ok().is_none_or(|state| image_of(&state).len() <= image.len())
        }
    }
}
