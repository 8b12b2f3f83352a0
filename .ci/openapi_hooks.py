"""Hooks of schemathesis for .ci/openapi: they bound the waits, and name the rules that the schemas do not express."""

import re

import schemathesis
from schemathesis.core import NOT_SET
from schemathesis.openapi.checks import RejectedPositiveData

DURATION = re.compile(r"([0-9]+\.?[0-9]*|\.[0-9]+) *(ms|s|m|min|h|d)?")

# A request that fits its schema may get 400 only for these reasons: patterns for the operation and for `detail`.
RULES = [
    # They depend on the state of the node.
    ("/(jobs|records|batch)$", "expected the JOB_ID of a job of this master"),
    ("/tasks/members", "CONFIRM must be the GROUP_ID"),
    ("/tasks/publish", "bytes were received on this connection"),
    # It needs a change of the protocol, which OpenAPI cannot describe.
    ("GET /store", "expected mutirao-files"),
    # They depend on another field.
    ("/tasks/publish", "expected only one of them|`DELETE` takes no"),
    ("POST", "appears twice in the body"),  # In another letter case.
    ("POST", r'`SERVICE` is "[\w-]+\.'),
    ("GET /tasks/result", "`JOB_ID` is missing"),
    ("GET /tasks/fleet", "`LOGS` is missing"),
    ("POST /tasks/fleet", "^COMMAND: expected a program"),  # Only an update may leave it out.
    ("/tasks/why", "conflicts with another field"),
    ("POST /tasks/settings", "`VALUE`"),
    ("/auth/token", "a worker token cannot be limited to certain methods"),
    ("POST", "`NEEDS`: .* (repeats a name|is one name too many|has a reserved name)"),
    ("POST", "a list of at most 32 of them|would wait for its own batch"),
    # Addresses, durations and tokens have more structure than their patterns.
    ("/tasks/(nodes|members)", "expected a string host:port"),
    ("PUT /values", "from 1ms to 8760h"),
    ("/register", "`address` is `"),
    ("/auth/revoke", "the token"),
    # So have the needs, the variables and the files of a service.
    ("POST /tasks/fleet", "^(NEEDS|INPUT): |^ENV: the worker sets"),
]


@schemathesis.hook
def filter_failure(context, failure, case, response):
    # `FROM` and `ENDED` count only for the list of guests. Otherwise they are unknown fields, and those are ignored.
    if "request accepted" in failure.title and case.operation.label == "GET /tasks/loans":
        return "GUESTS" in response.json() or not {"from", "ended"} & set(case.query or ())
    if not isinstance(failure, RejectedPositiveData) or response.status_code != 400:
        return True
    detail = response.json()["detail"]
    return not any(re.search(where, case.operation.label) and re.search(why, detail) for where, why in RULES)


@schemathesis.hook
def before_call(context, case, kwargs):
    # GET with a body is refused before its path is looked at.
    if case.method == "GET":
        case.body = NOT_SET
    query, body = (part if hasattr(part, "items") else {} for part in (case.query, case.body))
    # `wait` replaces WAIT_MS, even an invalid one.
    if "WAIT_MS" in body and DURATION.fullmatch(str(query.get("wait"))):
        del query["wait"]
    longest = 60_000 if case.path == "/tasks/lease" else 86_400_000
    for fields in (query, body):
        for key, value in list(fields.items()):
            # JSON Schema counts 5.0 as an integer. The node does not, as the document says.
            if isinstance(value, float) and value.is_integer() and fields is body:
                fields[key] = value = int(value)
            # Waits that fit their schema become short.
            if key.upper() == "WAIT_MS" and re.fullmatch("[0-9]+", str(value)) and 5 < int(value) <= longest:
                fields[key] = type(value)(5)
            elif key == "WAIT" and value is True:
                fields[key] = False
            elif key in ("wait", "timeout") and DURATION.fullmatch(str(value)):
                fields[key] = "200ms" if key == "timeout" else "5ms"
