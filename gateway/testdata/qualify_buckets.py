"""A plugin of pytest for ceph/s3-tests, which assumes that all users share one namespace of buckets.

Each user of the suite is a tenant with the name of its access key. If a user names a bucket that another one has
created, this plugin sends NAME--from--TENANT.
"""
from botocore.client import BaseClient

creators = {}  # by bucket
call = BaseClient._make_api_call


def call_with_qualified_names(client, operation, params):
    credentials = client._get_credentials()
    user = credentials and credentials.access_key

    def qualify(bucket):
        users = creators.get(bucket, [user])
        return bucket if user in users else f"{bucket}--from--{users[0]}"

    params = dict(params)
    if operation == "CreateBucket":
        creators.setdefault(params.get("Bucket"), []).append(user)
    elif "Bucket" in params:
        params["Bucket"] = qualify(params["Bucket"])
    source = params.get("CopySource")
    if isinstance(source, dict) and "Bucket" in source:
        params["CopySource"] = dict(source, Bucket=qualify(source["Bucket"]))
    return call(client, operation, params)


BaseClient._make_api_call = call_with_qualified_names
