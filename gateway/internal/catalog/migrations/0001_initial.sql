-- Only what SQLite and PostgreSQL both have. Keys are bytes, because S3 orders by bytes. Times are Unix milliseconds.
--
-- A column "sealed" has the whole row, encrypted and authenticated. The other columns of such a table only find it.

-- The key of all sealed columns, wrapped by the Nexus cluster on different days.
CREATE TABLE catalog_key (
	created   bigint NOT NULL,
	wrapped   bytea  NOT NULL,
	successor bytea -- if an earlier catalog's key was wrapped: this catalog's key, sealed with that one
);
CREATE TABLE store (
	name   text  PRIMARY KEY,
	sealed bytea NOT NULL
);
CREATE TABLE bucket (
	id     bigint PRIMARY KEY,
	name   text   NOT NULL,
	tenant text   NOT NULL,
	sealed bytea  NOT NULL
);
CREATE UNIQUE INDEX bucket_name ON bucket (name, tenant);
CREATE INDEX bucket_tenant ON bucket (tenant);
CREATE TABLE version (
	bucket   bigint NOT NULL,
	key      bytea  NOT NULL,
	place    bigint NOT NULL, -- order within the key; the newest version comes first
	visible  bigint NOT NULL, -- 1 for the latest version, unless it is a delete marker
	is_null  bigint NOT NULL, -- 1 for the version with the id "null"
	segments bytea,           -- apart, so that lists need not read them; their hash is sealed
	sealed   bytea  NOT NULL,
	PRIMARY KEY (bucket, key, place)
);
CREATE INDEX version_visible ON version (bucket, key, place) WHERE visible = 1;
CREATE INDEX version_null ON version (bucket, key) WHERE is_null = 1;
CREATE TABLE upload (
	bucket bigint NOT NULL,
	key    bytea  NOT NULL,
	place  bigint NOT NULL, -- order within the key; the oldest upload comes first
	sealed bytea  NOT NULL,
	PRIMARY KEY (bucket, key, place)
);
CREATE TABLE part (
	upload text   NOT NULL,
	number bigint NOT NULL,
	sealed bytea  NOT NULL,
	PRIMARY KEY (upload, number)
);
CREATE TABLE blob (
	id        bytea  PRIMARY KEY,
	placement bigint NOT NULL, -- hash of its label in the table counter
	due       bigint,          -- time of the next attempt to repair it
	attempts  bigint NOT NULL,
	sealed    bytea  NOT NULL
);
CREATE INDEX blob_due ON blob (due) WHERE due IS NOT NULL;
CREATE INDEX blob_placement ON blob (placement) WHERE due IS NULL;
-- References to blobs that a deleted version or part held. They end a day later.
CREATE TABLE blob_release (
	id       bytea  PRIMARY KEY,
	released bigint NOT NULL,
	sealed   bytea  NOT NULL
);
CREATE INDEX blob_release_time ON blob_release (released);

-- The images of the rows that one transaction has changed. The shipper numbers them after the commit.
CREATE TABLE outbox (
	id          bigserial PRIMARY KEY,
	piece       bigint,
	region_lock text  NOT NULL,
	sealed      bytea NOT NULL
);
CREATE INDEX outbox_new ON outbox (id) WHERE piece IS NULL;
CREATE INDEX outbox_piece ON outbox (piece) WHERE piece IS NOT NULL;
CREATE INDEX outbox_region_lock ON outbox (region_lock, piece, id) WHERE piece IS NOT NULL;
-- The outbox has all pieces after the first one here.
CREATE TABLE piece (
	number bigint PRIMARY KEY,
	nonce  text   NOT NULL -- random, so that a database that lost this piece cannot make it again
);
INSERT INTO piece VALUES (0, '');

-- The next tables are not in the backup.

-- Totals of the objects in a bucket, or (with bucket 0) of a placement group. Shards let writers pass each other.
CREATE TABLE counter (
	bucket bigint NOT NULL,
	label  text   NOT NULL,
	shard  bigint NOT NULL,
	items  bigint NOT NULL,
	bytes  bigint NOT NULL,
	PRIMARY KEY (bucket, label, shard)
);
-- The key for hashed names, in case its secret is purged or changed.
CREATE TABLE name_key (
	id     bigint PRIMARY KEY, -- always 1
	sealed bytea  NOT NULL
);
-- Work that one gateway does for all.
CREATE TABLE lease (
	name   text   PRIMARY KEY,
	holder text   NOT NULL,
	ends   bigint NOT NULL
);
-- Progress of the passes over all blobs.
CREATE TABLE scan (
	name      text   PRIMARY KEY,
	last_blob bytea  NOT NULL,
	started   bigint NOT NULL,
	finished  bigint NOT NULL
);
