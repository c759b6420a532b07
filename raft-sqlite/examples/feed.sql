-- A migration that keeps a feed of the table `items (key, value)`: see "Follow every change" in `docs/recipes.md`.
-- A cursor is the `number` together with the `stamp`. `apply` needs no change. Write your query like the one in
-- `raft-service/examples/recipes/feed.rs`.
CREATE TABLE feed (
    number INTEGER PRIMARY KEY,
    stamp TEXT DEFAULT (log_time() || ' ' || CURRENT_TIMESTAMP),
    key TEXT,
    value TEXT
);
CREATE TRIGGER inserted AFTER INSERT ON items BEGIN
    INSERT INTO feed (key, value) VALUES (new.key, new.value);
END;
CREATE TRIGGER updated AFTER UPDATE ON items BEGIN
    INSERT INTO feed (key) SELECT old.key WHERE old.key != new.key;
    INSERT INTO feed (key, value) VALUES (new.key, new.value);
END;
CREATE TRIGGER deleted AFTER DELETE ON items BEGIN
    INSERT INTO feed (key) VALUES (old.key);
END;
CREATE TRIGGER recorded AFTER INSERT ON feed BEGIN
    DELETE FROM feed WHERE number <= new.number - 100000;
END;
-- The feed lacks change 1, so each consumer begins by loading the existing rows.
INSERT INTO feed (number) VALUES (2);
