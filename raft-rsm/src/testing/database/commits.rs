//! The checks that apply only to a [`crate::Database`].

use std::fs;

use super::{Check, Found, context};
use crate::StateMachine;

impl<M: StateMachine> Check<'_, M> {
    pub(super) fn commits(&self) {
        let (mut machine, _) = self.create("commits", M::version());
        let reader = machine.database().and_then(|database| database.reader());
        let read_shows = |(_, state): &Found, index| {
            reader.as_ref().is_none_or(|reader| {
                let answer = reader((self.query)(), context(index).time);
                postcard::to_stdvec(&answer).as_ref() == Ok(state)
            })
        };
        // The states to which a crash may return the database: that of the latest save, and that of each
        // later database commit.
        let mut points = vec![self.save(&mut machine, b"first")];
        let mut view = None;
        for index in 1..=12_u8 {
            let at = u64::from(index);
            let before = points[points.len() - 1].clone();
            self.apply(&mut machine, at, at);
            assert!(read_shows(&before, at), "a reader must not see a change before its commit");
            let found = self.after_kill();
            assert!(points.contains(&found), "a crash must return to a commit, with its bookmark");
            if index == 6 {
                points = vec![self.save(&mut machine, b"second")];
            } else {
                let database = machine.database().expect("the machine keeps its database");
                database.commit(&[index; 3]).expect("the state can be committed");
                let bookmark = before.0.map(|bookmark| [&bookmark[..], &[index; 3]].concat());
                points.push((bookmark, self.state(&machine)));
            }
            let now = &points[points.len() - 1];
            assert!(read_shows(now, at), "a reader must see the latest commit");
            view.get_or_insert_with(|| (machine.snapshot(), now.1.clone()));
        }

        let (view, frozen) = view.expect("the loop has taken it");
        let [image, again] = [(); 2].map(|()| {
            let mut image = Vec::new();
            view.write_to(&mut image).map(|()| image).expect("the view can be written twice")
        });
        assert!(image.len() == again.len(), "both images of a view must have the same length");
        drop(view);
        machine.restore(&mut &image[..]).expect("the image can be restored");
        let last = &points[points.len() - 1];
        assert!(read_shows(last, 12), "a reader must not see a restore before its save");
        let saved = self.save(&mut machine, b"restored");
        assert!(saved.1 == frozen, "a view must keep the state of its commit");
        assert!(read_shows(&saved, 12), "a reader must see a saved restore");
        assert!(self.after_kill() == saved, "a saved restore must last");

        drop(reader);
        let database = machine.database().expect("the machine keeps its database");
        assert!(database.open(None).is_ok_and(|it| it.is_empty()), "a database in memory is new");
        assert!(self.open("commits").1 == saved, "`open` must close the previous database");
    }

    /// Simulates a killed process: copies the files of the open database "commits", and opens the copy.
    fn after_kill(&self) -> Found {
        let copy = self.dir.join("killed");
        let _ = fs::remove_dir_all(&copy);
        let copied = fs::create_dir(&copy).and_then(|()| {
            fs::read_dir(self.dir.join("commits"))?.try_for_each(|file| {
                let file = file?;
                fs::copy(file.path(), copy.join(file.file_name())).map(drop)
            })
        });
        copied.expect("the folder has only plain files");
        self.open("killed").1
    }
}
