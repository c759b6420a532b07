//! Reads a [`Cluster`] from a configuration file, with the same validation as `Cluster::new` or
//! `Cluster::from_str`.

use std::fmt;

use raft_core::NodeId;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, Visitor};

use super::Cluster;

impl<'de> Deserialize<'de> for Cluster {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Cluster, D::Error> {
        // A binary format such as postcard does not store whether a value is a text or a map. So only a
        // human-readable format can offer both forms.
        match deserializer.is_human_readable() {
            true => deserializer.deserialize_any(Members { has_text_keys: true }),
            false => deserializer.deserialize_map(Members { has_text_keys: false }),
        }
    }
}

struct Members {
    /// Whether node ids are also accepted as strings. JSON and TOML need this, because their map keys are
    /// always strings.
    has_text_keys: bool,
}

#[derive(serde::Deserialize)]
#[serde(untagged)]
enum Key {
    Number(u64),
    Text(String),
}

impl Members {
    fn next_id<'de, A: MapAccess<'de>>(&self, map: &mut A) -> Result<Option<NodeId>, A::Error> {
        if !self.has_text_keys {
            return map.next_key();
        }
        let id = map.next_key()?.map(|key| match key {
            Key::Number(id) => Ok(id),
            Key::Text(text) => {
                text.parse().map_err(|_| Error::custom(format!("the id {text:?} is not a number")))
            }
        });
        Ok(id.transpose()?.map(NodeId))
    }
}

impl<'de> Visitor<'de> for Members {
    type Value = Cluster;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ID=HOST:PORT,ID=HOST:PORT,... or a map from ids to addresses")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Cluster, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Cluster, A::Error> {
        let mut members = Vec::new();
        while let Some(id) = self.next_id(&mut map)? {
            members.push((id, map.next_value::<String>()?));
        }
        Cluster::new(members).map_err(Error::custom)
    }
}

#[test]
fn cluster_is_read_from_text_and_map() {
    let cluster: Cluster = "1=a:1,2=b:2".parse().unwrap();
    let json = serde_json::to_string(&cluster).unwrap();
    assert_eq!(json, r#"{"1":"a:1","2":"b:2"}"#);
    for text in [&*json, r#""2=b:2,1=a:1""#] {
        assert_eq!(serde_json::from_str::<Cluster>(text).unwrap(), cluster);
    }
    let bytes = postcard::to_stdvec(&cluster).unwrap();
    assert_eq!(postcard::from_bytes::<Cluster>(&bytes).unwrap(), cluster);
    for (text, problem) in [
        ("{}", "empty"),
        (r#"{"x":"a"}"#, "not a number"),
        (r#"{"1":"a","1":"b"}"#, "twice"),
        (r#""1=a""#, "no port"),
        ("7", "a map from ids to addresses"),
    ] {
        let error = serde_json::from_str::<Cluster>(text).unwrap_err().to_string();
        assert!(error.contains(problem), "{error}");
    }
}
