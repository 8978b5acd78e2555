package vault_test

// differencesFromOpenBao are those from testdata/golden.json. docs/vault.md explains them to users.
var differencesFromOpenBao = []difference{
	{
		reason: "the id is that of the audit record, which is not a UUID",
		fields: []string{"request_id"},
	},
	{
		reason: "all ports send no-store together with its older synonyms",
		fields: []string{"Cache-Control"},
	},
	{
		reason: "an error says what is wrong",
		fields: []string{"errors"},
		cases:  []string{"health, a code that is none"},
	},
	{
		reason: "only engines that exist are listed",
		fields: []string{"cubbyhole/", "identity/", "sys/", "data.cubbyhole/", "data.identity/", "data.sys/"},
		cases:  []string{"mounts"},
	},
	{
		reason: "a token names a SPIFFE id, and its rights are decided at each request",
		fields: []string{"auth.metadata", "auth.policies", "auth.token_policies"},
		cases: []string{
			"certificate", "certificate, role not named, body null", "certificate, no body", "renew-self",
			"renew-self, no increment", "child token as Terraform asks for it",
		},
	},
	{
		reason: "a token names a SPIFFE id, and its rights are decided at each request",
		fields: []string{"data.meta", "data.policies", "data.display_name"},
		cases: []string{
			"lookup-self", "lookup-self of a root token", "token as bearer", "lookup-self of the child",
		},
	},
	{
		reason: "there is no root token: the superuser's certificate stands for it",
		fields: []string{"data.id", "data.entity_id", "data.path"},
		cases:  []string{"lookup-self of a root token"},
	},
	{
		reason: "every SVID is an identity, with or without rights; there are no roles for certificates",
		status: 200,
		cases: []string{
			"certificate, role that is not there", "certificate of another workload",
			"certificate without a common name, as SPIRE makes them (a defect there)",
		},
	},
	{
		reason: "AppRole is refused",
		status: 400,
		cases:  []string{"approle"},
	},
	{
		reason: "the store has no key without a name",
		status: 400,
		cases:  []string{"write other kinds of values"},
	},
	{
		reason: "the write was refused; TestValuesComeBackAsTheyWereWritten has the other values",
		status: 404,
		cases:  []string{"read other kinds of values"},
	},
	{
		reason: "one of the two values would be lost silently",
		status: 400,
		cases:  []string{"write a key twice"},
	},
	{
		reason: "the two refused secrets are missing",
		fields: []string{"data.keys"},
		cases:  []string{"list", "list with GET and a slash", "list those"},
	},
	{
		reason: "metadata has no versions",
		fields: []string{"data.current_metadata_version"},
		cases: []string{
			"metadata", "metadata of what is deleted", "metadata without versions", "metadata after pruning",
			"metadata after the patch",
		},
	},
	{
		reason: "a path is never cleaned, so that policies see what was sent",
		status: 400,
		cases:  []string{"path with two slashes"},
	},
	{
		reason: "HTTP has a status for a wrong method",
		status: 405,
		cases:  []string{"a method that no route takes"},
	},
	{
		reason: "wrapping is refused",
		status: 400,
		cases:  []string{"wrapped answer"},
	},
	{
		reason: "there is no wrapping token",
		status: 403,
		cases:  []string{"unwrap", "unwrap again"},
	},
	{
		reason: "a mistyped name must not create a key",
		status: 400,
		cases:  []string{"encrypt under a key that is not there (is made)"},
	},
	{
		reason: "that key was not created",
		fields: []string{"data.keys"},
		cases:  []string{"list keys"},
	},
}

// differencesWithCertificate are added if the application's token is from a login by certificate.
var differencesWithCertificate = []difference{
	{
		reason: "the token works only on a connection of the same identity",
		status: 403,
		cases: []string{
			"renew-self without the certificate of the login", "renew-self with another certificate",
			"a token of a certificate, used without it",
		},
	},
}

// differencesWithJWT are added if the application's token is from a login by JWT.
var differencesWithJWT = []difference{
	{
		reason: "the token needs no certificate",
		status: 200,
		cases: []string{
			"renew-self without the certificate of the login", "renew-self with another certificate",
		},
	},
	{
		reason: "the login was another one",
		fields: []string{"data.path"},
		cases:  []string{"lookup-self", "token as bearer"},
	},
}

// differencesFromVault are those from testdata/more.json.
var differencesFromVault = []difference{
	{
		reason: "the id is that of the audit record, which is not a UUID",
		fields: []string{"request_id"},
	},
	{
		reason: "OpenBao does not send these fields of Vault",
		fields: []string{"mount_type", "data.last_updated_by"},
	},
	{
		reason: "Vault does not send these fields of OpenBao",
		fields: []string{"data.metadata_cas_required", "data.soft_deleted"},
	},
	{
		reason: "OpenBao sends 0",
		fields: []string{"data.config.default_lease_ttl", "data.config.max_lease_ttl"},
		cases:  []string{"mount itself"},
	},
	{
		reason: "strangers learn nothing about the shares and the build",
		fields: []string{"t", "n", "build_date", "storage_type"},
		cases:  []string{"seal status"},
	},
	{
		reason: "the audit log names the writers",
		fields: []string{
			"data.versions.1.created_by", "data.versions.1.deleted_by", "data.versions.2.created_by",
			"data.versions.2.deleted_by", "data.versions.3.created_by", "data.versions.3.deleted_by",
		},
		cases: []string{"metadata after these"},
	},
	{
		reason: "the store does not know whether a destroyed version was deleted before",
		fields: []string{"data.versions.2.deletion_time"},
		cases:  []string{"metadata after these"},
	},
	{
		reason: "an error says what is wrong",
		fields: []string{"errors"},
		cases:  []string{"negative cas", "list that is no boolean"},
	},
	{
		reason: "Vault ignores the input silently, or takes it for another one",
		status: 400,
		cases: []string{
			"read a negative version", "delete version 0", "negative max_versions", "purge a folder",
		},
	},
	{
		reason: "a warning names the ignored field",
		fields: []string{"warnings"},
		cases:  []string{"version in a write"},
	},
	{
		reason: "a warning names the ignored field, and needs a body",
		status: 200,
		cases:  []string{"unknown metadata field"},
	},
	{
		reason: "the path has the form of version 2, so the warning about version 1 would mislead",
		fields: []string{
			"errors", "auth", "data", "lease_duration", "lease_id", "renewable", "warnings", "wrap_info",
		},
		cases: []string{"read with a slash at the end", "read no path"},
	},
	{
		reason: "the store takes empty values",
		status: 204,
		cases:  []string{"custom metadata with an empty value"},
	},
	{
		reason: "only the newest version encrypts",
		status: 400,
		cases:  []string{"encrypt with an older version"},
	},
	{
		reason: "there is no such route",
		status: 404,
		cases:  []string{"data key of an unknown kind"},
	},
}
