//! The seed of the random tests: see "Seeds" in `docs/internals/testing.md`.

use quickcheck::{Gen, QuickCheck};

/// The size of the values that quickcheck generates by default.
const SIZE: usize = 100;

/// Returns the number in `TEST_SEED`, or else 0. The output of a test that fails shows this seed.
pub fn seed() -> u64 {
    let parse = |text: String| text.parse().expect("TEST_SEED must be a number");
    let seed = std::env::var("TEST_SEED").map_or(0, parse);
    println!("TEST_SEED={seed}");
    seed
}

/// Returns a generator of values up to this size, which follow from [`seed`].
pub fn generator(size: usize) -> Gen {
    Gen::from_size_and_seed(size, seed())
}

/// Returns a runner of properties, whose cases follow from [`seed`].
#[expect(clippy::disallowed_methods, reason = "the generator is replaced at once")]
pub fn quickcheck() -> QuickCheck {
    QuickCheck::new().rng(generator(SIZE))
}

/// Turns each function into a test that checks it with [`quickcheck()`].
#[macro_export]
macro_rules! properties {
    ($($(#[$attribute:meta])* fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty $body:block)*) => {
        $(
            #[test]
            $(#[$attribute])*
            fn $name() {
                fn property($($argument: $type),*) -> $result $body
                $crate::quickcheck().quickcheck(property as fn($($type),*) -> $result);
            }
        )*
    };
}
