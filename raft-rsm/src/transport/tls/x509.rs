//! Reads the fields of certificates and revocation lists that webpki does not expose. These fields are used
//! only to check this side's own files and to explain errors, never to decide whether to accept a connection.

use std::iter;

const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
pub(super) const SEQUENCE: u8 = 0x30;
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
const COMMON_NAME: &[u8] = b"\x55\x04\x03";

/// The maximum length of a common name, in characters (RFC 5280).
const NAME_CHARS_MAX: usize = 64;

/// One value in DER form.
#[derive(Copy, Clone)]
pub(super) struct Value<'a> {
    pub(super) tag: u8,
    pub(super) content: &'a [u8],
    /// The tag, the length and the content.
    pub(super) whole: &'a [u8],
}

/// Returns the consecutive values in `bytes`, up to the first malformed one.
pub(super) fn values(mut bytes: &[u8]) -> impl Iterator<Item = Value<'_>> {
    iter::from_fn(move || {
        let (&[tag, first], rest) = bytes.split_first_chunk()?;
        let (length, rest) = match first {
            0..=0x7f => (usize::from(first), rest),
            0x81..=0x83 => {
                let (digits, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
                (digits.iter().fold(0, |length, digit| (length << 8) | usize::from(*digit)), rest)
            }
            _ => return None,
        };
        let (content, rest) = rest.split_at_checked(length)?;
        let whole = &bytes[..bytes.len() - rest.len()];
        bytes = rest;
        Some(Value { tag, content, whole })
    })
}

/// Returns the content of the first value in `bytes`.
pub(super) fn first(bytes: &[u8]) -> Option<&[u8]> {
    Some(values(bytes).next()?.content)
}

/// The outer structure of a certificate or a revocation list.
#[derive(Copy, Clone)]
pub(super) struct Signed<'a> {
    pub(super) data: Value<'a>,
    pub(super) algorithm: &'a [u8],
    pub(super) signature: &'a [u8],
}

impl<'a> Signed<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Signed<'a>> {
        let mut parts = values(first(der)?);
        let data = parts.next()?;
        let algorithm = parts.next()?.content;
        Some(Signed { data, algorithm, signature: parts.next()?.content.get(1..)? })
    }

    /// Returns whether a revocation list is in X.509 format version 1. Only that format lacks the version
    /// field.
    pub(super) fn is_list_of_version_1(&self) -> bool {
        values(self.data.content).next().is_some_and(|field| field.tag != INTEGER)
    }
}

/// The fields of a certificate.
#[derive(Copy, Clone)]
pub(super) struct Fields<'a> {
    pub(super) signature_algorithm: &'a [u8],
    pub(super) issuer: &'a [u8],
    pub(super) subject: &'a [u8],
    /// The whole `SubjectPublicKeyInfo`, which consists of the next two fields.
    pub(super) key_info: &'a [u8],
    pub(super) key_algorithm: &'a [u8],
    pub(super) key: &'a [u8],
    extensions: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Fields<'a>> {
        let signed = Signed::parse(der)?;
        let mut fields = values(signed.data.content).skip_while(|field| field.tag == VERSION);
        // The fields come in this order: serial number, signature algorithm, issuer, validity dates, subject,
        // key. The calls to `nth` skip the first two and the dates.
        let issuer = fields.nth(2)?;
        let subject = fields.nth(1)?;
        let key_info = fields.next()?;
        let mut key_parts = values(key_info.content);
        let extensions = fields.find(|field| field.tag == EXTENSIONS);
        Some(Fields {
            signature_algorithm: signed.algorithm,
            issuer: issuer.content,
            subject: subject.content,
            key_info: key_info.whole,
            key_algorithm: key_parts.next()?.content,
            key: key_parts.next()?.content.get(1..)?,
            extensions: extensions.and_then(|field| first(field.content)).unwrap_or_default(),
        })
    }

    /// Parses the certificates, and skips malformed ones.
    pub(super) fn of_all(all: &'a [impl AsRef<[u8]>]) -> Vec<Fields<'a>> {
        all.iter().filter_map(|der| Fields::parse(der.as_ref())).collect()
    }

    /// Returns the object identifiers of the critical extensions.
    pub(super) fn critical_extensions(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        values(self.extensions).filter_map(|extension| {
            let mut parts = values(extension.content);
            let id = parts.next()?;
            let flag = parts.next()?;
            (flag.tag == BOOLEAN && flag.content != [0]).then_some(id.content)
        })
    }
}

/// Returns a subject's or an issuer's common name in quotes. Falls back on the last attribute if there is no
/// common name.
pub(super) fn quoted_name(name: &[u8]) -> String {
    let attributes = values(name).flat_map(|set| values(set.content)).filter_map(|attribute| {
        let mut parts = values(attribute.content);
        Some((parts.next()?.content, parts.next()?.content))
    });
    let (_, text) = attributes.max_by_key(|(id, _)| *id == COMMON_NAME).unwrap_or_default();
    format!("{:?}", String::from_utf8_lossy(text).chars().take(NAME_CHARS_MAX).collect::<String>())
}
