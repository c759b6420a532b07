//! Appends and skips long runs of zeroes, a block at a time.
//!
//! Without optimisation, `Vec::resize` and iterators make several calls for each byte. That would dominate
//! the time of tests and simulations, because they open many logs that end with preallocated zeroes.

static BLOCK: [u8; 4096] = [0; 4096];

/// Has the same effect as `bytes.resize(len, 0)`.
pub(crate) fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.reserve(len - bytes.len());
    while bytes.len() < len {
        let missing = len - bytes.len();
        bytes.extend_from_slice(&BLOCK[..missing.min(BLOCK.len())]);
    }
}

/// Returns `bytes` without the zeroes at their end.
pub(crate) fn trim_end(mut bytes: &[u8]) -> &[u8] {
    for step in [BLOCK.len(), 64, 1] {
        while let Some(rest) = bytes.strip_suffix(&BLOCK[..step]) {
            bytes = rest;
        }
    }
    bytes
}

#[test]
fn runs_of_any_length_are_appended_and_trimmed() {
    for data in [&[][..], &[1], &[0, 1, 0, 1]] {
        let mut bytes = data.to_vec();
        for count in [1, 63, 64, 65, 10_000, 4097, 4096, 4095, 0] {
            resize(&mut bytes, data.len() + count);
            assert_eq!(bytes, [data.to_vec(), vec![0; count]].concat());
            assert_eq!(trim_end(&bytes), data);
        }
    }
}
