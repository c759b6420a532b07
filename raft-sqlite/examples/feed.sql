-- A migration that keeps a feed of the table `items (key, value)`: see "Follow every change" in `docs/recipes.md`.
-- A cursor is the `number` together with the `stamp`. `apply` needs no change. Write your query like the one in
-- `raft-service/examples/recipes/feed.rs`.
CREATE TABLE feed (
    number INTEGER PRIMARY KEY,
    stamp TEXT DEFAULT (log_time() || ' ' || CURRENT_TIMESTAMP),
    key TEXT,
    value TEXT
);
-- A row that `REPLACE` deletes fires no trigger of `items`. But its deletion cascades to this table.
CREATE TABLE feed_keys (key TEXT PRIMARY KEY REFERENCES items (key) ON DELETE CASCADE ON UPDATE CASCADE);
INSERT INTO feed_keys SELECT key FROM items;
CREATE TRIGGER inserted AFTER INSERT ON items BEGIN
    INSERT INTO feed_keys VALUES (new.key);
    INSERT INTO feed (key, value) VALUES (new.key, new.value);
END;
CREATE TRIGGER updated AFTER UPDATE ON items BEGIN
    UPDATE feed_keys SET key = new.key WHERE key = old.key AND old.key != new.key;
    INSERT INTO feed (key) SELECT old.key WHERE old.key != new.key;
    INSERT INTO feed (key, value) VALUES (new.key, new.value);
END;
-- Nothing cascades in a migration, so the triggers keep `feed_keys` current too.
CREATE TRIGGER deleted AFTER DELETE ON items BEGIN
    DELETE FROM feed_keys WHERE key = old.key;
END;
CREATE TRIGGER key_deleted AFTER DELETE ON feed_keys BEGIN
    INSERT INTO feed (key) VALUES (old.key);
END;
CREATE TRIGGER recorded AFTER INSERT ON feed BEGIN
    DELETE FROM feed WHERE number <= new.number - 100000;
END;
-- The feed lacks change 1, so each consumer begins by loading the existing rows.
INSERT INTO feed (number) VALUES (2);
