-- Only what SQLite, PostgreSQL and CockroachDB all have. Keys are bytes, because S3 orders by bytes.
-- Times are Unix milliseconds.

-- One row. Every transaction that writes locks it first.
CREATE TABLE catalogue (
	format   bigint NOT NULL,
	id       text   NOT NULL, -- random; a restored catalogue has a new one
	changes  bigint NOT NULL, -- number of the last change
	restorer text   NOT NULL  -- random name of the restore that is under way
);
-- Transactions that the backup may still need.
CREATE TABLE change (
	number     bigint PRIMARY KEY,
	statements text   NOT NULL
);
-- Work that one gateway does for all.
CREATE TABLE lease (
	name   text   PRIMARY KEY,
	holder text   NOT NULL,
	ends   bigint NOT NULL
);
CREATE TABLE store (
	name         text PRIMARY KEY,
	provider     text NOT NULL,
	region       text NOT NULL,
	country      text NOT NULL,
	bucket       text NOT NULL,
	state        text NOT NULL,
	capabilities text NOT NULL
);
-- A rule and a set of stores, with the totals of the blobs that have both.
CREATE TABLE placement (
	id        bigint PRIMARY KEY,
	class     text   NOT NULL,
	countries text   NOT NULL,
	stores    text   NOT NULL, -- sorted names, separated by commas
	blobs     bigint NOT NULL,
	size      bigint NOT NULL
);
CREATE TABLE blob (
	id        bytea  PRIMARY KEY,
	size      bigint NOT NULL,
	sum       bytea  NOT NULL,
	placement bigint NOT NULL,
	tags      bytea  NOT NULL, -- one for each store of the placement
	refs      bigint NOT NULL, -- number of versions and parts that use it
	dropped   bigint,          -- time since which nothing uses it
	due       bigint,          -- time of the next attempt to repair it
	attempts  bigint NOT NULL
);
CREATE INDEX blob_dropped ON blob (dropped) WHERE dropped IS NOT NULL;
CREATE INDEX blob_due ON blob (due) WHERE due IS NOT NULL;
CREATE INDEX blob_placement ON blob (placement) WHERE due IS NULL;
CREATE TABLE bucket (
	id        bigint PRIMARY KEY,
	name      text   NOT NULL UNIQUE,
	tenant    text   NOT NULL,
	class     text   NOT NULL,
	countries text   NOT NULL,
	created   bigint NOT NULL,
	settings  text   NOT NULL
);
CREATE TABLE version (
	bucket   bigint NOT NULL,
	key      bytea  NOT NULL,
	age      bigint NOT NULL, -- negated number of the change that made it, so the newest comes first
	id       text   NOT NULL,
	latest   bigint NOT NULL, -- 1 or 0
	marker   bigint NOT NULL, -- 1 for a delete marker
	size     bigint NOT NULL,
	etag     text   NOT NULL,
	modified bigint NOT NULL,
	meta     text   NOT NULL,
	segments bytea  NOT NULL,
	PRIMARY KEY (bucket, key, age)
);
CREATE UNIQUE INDEX version_visible ON version (bucket, key) WHERE latest = 1 AND marker = 0;
CREATE TABLE upload (
	bucket  bigint NOT NULL,
	key     bytea  NOT NULL,
	id      bytea  NOT NULL,
	meta    text   NOT NULL,
	created bigint NOT NULL,
	PRIMARY KEY (bucket, key, id)
);
CREATE TABLE part (
	upload   bytea  NOT NULL,
	number   bigint NOT NULL,
	size     bigint NOT NULL,
	etag     text   NOT NULL,
	checksum text   NOT NULL,
	modified bigint NOT NULL,
	segments bytea  NOT NULL,
	PRIMARY KEY (upload, number)
);
