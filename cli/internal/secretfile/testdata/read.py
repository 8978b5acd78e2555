"""read.py FORMAT FILE... prints one line of JSON for each file: its values, or null if it is invalid."""
import json
import sys

import dotenv
import yaml


def read_yaml(name):
    with open(name, "rb") as file:
        return yaml.safe_load(file)


def read_json(name):
    with open(name, "rb") as file:
        return json.load(file)


read = {"yaml": read_yaml, "json": read_json, "dotenv": dotenv.dotenv_values}[sys.argv[1]]
for name in sys.argv[2:]:
    try:
        print(json.dumps(read(name), allow_nan=False))
    except Exception:
        print("null")
