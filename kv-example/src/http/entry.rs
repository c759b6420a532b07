//! Parses a value in a transaction.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Returns the value, which is given either as text or as base64.
///
/// # Errors
/// Returns a message if both forms or neither are given, or if the base64 is invalid.
pub(super) fn value_of(
    text: Option<String>,
    base64: Option<String>,
) -> Result<bytes::Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => match STANDARD.decode(base64) {
            Ok(value) => Ok(value.into()),
            Err(error) => Err(format!("value_base64: {error}")),
        },
        (None, None) => Err("a put needs value or value_base64".to_owned()),
        (Some(_), Some(_)) => Err("a put can have value or value_base64, not both".to_owned()),
    }
}
