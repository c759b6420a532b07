use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use serde::{Deserialize, Serialize};

use super::*;
use crate::user_types::row::{decode_row, encode_row};
use crate::{Since, SnapshotView};

#[derive(Default, Serialize, Deserialize)]
struct Item {
    #[serde(with = "Since::<2>")]
    shelf: u8,
    pieces: u64,
}

#[derive(Clone, Default)]
struct Tables {
    bookmark: Vec<u8>,
    items: Vec<Vec<u8>>,
    /// The sum of the pieces in all rows.
    total: u64,
}

/// How a machine handles its rows.
#[derive(Copy, Clone)]
struct Rows {
    /// Whether it uses [`encode_row`] instead of plain postcard.
    have_versions: bool,
    /// Whether it reads a new row again, to add its pieces to the total.
    are_read_back: bool,
}

struct Store {
    rows: Rows,
    tables: Tables,
    saved: Arc<Mutex<Tables>>,
}

impl Rows {
    fn read(self, row: &[u8]) -> Item {
        if self.have_versions {
            decode_row(row).unwrap()
        } else {
            postcard::from_bytes(row).unwrap()
        }
    }
}

impl Store {
    fn add(&mut self, item: &Item) {
        let Rows { have_versions, are_read_back } = self.rows;
        let row =
            if have_versions { encode_row(item).ok() } else { postcard::to_stdvec(item).ok() }
                .unwrap();
        self.tables.total += if are_read_back { self.rows.read(&row).pieces } else { item.pieces };
        self.tables.items.push(row);
    }
}

impl StateMachine for Store {
    type Command = Item;
    type Response = ();
    type Query = ();
    type Answer = (u64, Vec<Item>);

    fn version() -> u32 {
        2
    }

    fn apply(&mut self, _: &Context, item: Item) {
        self.add(&item);
    }

    fn query(&self, (): ()) -> (u64, Vec<Item>) {
        (self.tables.total, self.tables.items.iter().map(|row| self.rows.read(row)).collect())
    }

    fn snapshot(&self) -> Box<dyn SnapshotView> {
        let rows = self.rows;
        let items = self.tables.items.clone();
        Box::new(move |image: &mut dyn io::Write| {
            let items: Vec<Item> = items.iter().map(|row| rows.read(row)).collect();
            image.write_all(&postcard::to_stdvec(&items).unwrap())
        })
    }

    fn restore(&mut self, image: &mut dyn io::Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        image.read_to_end(&mut bytes)?;
        let items: Vec<Item> = postcard::from_bytes(&bytes).map_err(io::Error::other)?;
        self.tables = Tables::default();
        items.iter().for_each(|item| self.add(item));
        Ok(())
    }

    fn saved_bookmark(&self) -> Option<Vec<u8>> {
        Some(self.saved.lock().unwrap().bookmark.clone())
    }

    fn save_with_bookmark(&mut self, bookmark: &[u8]) -> io::Result<()> {
        *self.saved.lock().unwrap() = Tables { bookmark: bookmark.to_vec(), ..self.tables.clone() };
        Ok(())
    }
}

fn check(rows: Rows) {
    let files = Mutex::new(BTreeMap::<PathBuf, Arc<Mutex<Tables>>>::new());
    let open = |path: &Path| {
        let saved = Arc::clone(files.lock().unwrap().entry(path.into()).or_default());
        let tables = saved.lock().unwrap().clone();
        Store { rows, tables, saved }
    };
    check_database(Path::new("unused"), open, |pieces| Item { shelf: 3, pieces }, || ());
}

#[test]
fn check_accepts_plain_rows_that_restore_only_writes() {
    check(Rows { have_versions: false, are_read_back: false });
}

#[test]
fn check_accepts_encoded_rows_that_restore_reads() {
    check(Rows { have_versions: true, are_read_back: true });
}

#[test]
#[should_panic(expected = "state of the snapshot while version 1 is in force")]
fn check_finds_plain_rows_that_restore_reads() {
    check(Rows { have_versions: false, are_read_back: true });
}
