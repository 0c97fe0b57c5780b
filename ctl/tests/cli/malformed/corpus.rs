//! Compose files with typical mistakes, grouped by topic.

/// Pairs of file content and a substring of the expected error.
pub(crate) const FILES: &[(&str, &str)] = &[
    // YAML syntax.
    ("", "the file is empty"),
    ("# only a comment\n", "the file is empty"),
    ("---\n", "expected a mapping"),
    ("services", "expected a mapping"),
    ("- services\n- web\n", "expected a mapping"),
    ("services:\n\tweb:\n\t\timage: x\n", "tab used for indentation"),
    ("services:\n  web:\n  \timage: x\n", "tab"),
    (
        "services:\n  web:\n    image:x\n    tty: true\n",
        "add a space after",
    ),
    ("services: {web: {image: x}\n", "not valid YAML"),
    ("services: {web: {image: x}}}\n", "not valid YAML"),
    ("services: [web\n", "not valid YAML"),
    ("services:\n  web:\n    image: 'x\n", "not valid YAML"),
    ("services:\n  web:\n    image: \"\\q\"\n", "not valid YAML"),
    (
        "services:\n  web:\n   image: x\n  tty: true\n",
        "is not a mapping",
    ),
    (
        "services:\n  web:\n    image: x\n   tty: true\n",
        "not valid YAML",
    ),
    ("services:\n  web: *nope\n", "not valid YAML"),
    ("a: &a\n  b: *a\n", "inside the value it refers to"),
    ("services: {web: {image: x, image: y}}\n", "given twice"),
    (
        "services:\n  web: {image: x}\nservices:\n  db: {image: x}\n",
        "given twice",
    ),
    ("services: {web: {image: !secret x}}\n", "unknown tag"),
    ("services: {[a]: {image: x}}\n", "a key must be a single value"),
    ("services: {~: {image: x}}\n", "a key is missing"),
    ("services: {web: {<<: x, image: x}}\n", "<<: takes a mapping"),
    ("services: {web: {<<: [x], image: x}}\n", "<<: takes a mapping"),
    ("services: {web: {image: ${X}}}\n", "needs quotes"),
    (
        "%YAML 9.9\n---\nservices: {web: {image: x}}\n%\n",
        "not valid YAML",
    ),
    ("services: \u{1}\n", "not a text file"),
    ("\u{feff}\n", "empty"),
    // Variable interpolation.
    ("services: {web: {image: '${'}}\n", "expected a variable name"),
    ("services: {web: {image: '${A'}}\n", "not closed"),
    ("services: {web: {image: '${1A}'}}\n", "expected a variable name"),
    ("services: {web: {image: '${A!x}'}}\n", "expected } or one of"),
    (
        "services: {web: {image: '${A?}'}}\n",
        "required variable A is missing",
    ),
    (
        "services: {web: {image: '${A:?say it}'}}\n",
        "A is missing: say it",
    ),
    (
        "services: {web: {image: '${A:-${B:?inner}}'}}\n",
        "B is missing: inner",
    ),
    ("services: {web: {image: '$A'}}\n", "the image name is empty"),
    // Top-level structure.
    ("web: {image: x}\n", "in the version 1 file format"),
    ("services: web\n", "mapping"),
    ("services: [web]\n", "mapping"),
    ("services: {web: }\n", "the service has no body"),
    ("services: {web: x}\n", "mapping"),
    ("services: {web: []}\n", "mapping"),
    ("services: {web: {}}\n", "image: is missing"),
    ("service: {web: {image: x}}\n", "did you mean services"),
    (
        "services: {web: {image: x}}\nnetwork: {a: }\n",
        "did you mean networks",
    ),
    ("services: {web: {image: x}}\nnetworks: [a]\n", "mapping"),
    ("services: {web: {image: x}}\nvolumes: {a: x}\n", "mapping"),
    ("apiVersion: v1\nkind: Service\n", "Kubernetes"),
    ("on: push\njobs: {a: {runs-on: x}}\n", "CI workflow"),
    (
        "name: '!'\nservices: {web: {image: x}}\ninclude: 5.5.yaml\n",
        "cannot read",
    ),
    ("include: {a: b}\n", "unknown key a"),
    ("include: {a: b}\n", "expected the path"),
    ("include: [[x]]\n", "expected the path"),
    // Services.
    ("services: {'we b': {image: x}}\n", "invalid service name"),
    ("services: {web: {image: X}}\n", "lowercase"),
    ("services: {web: {image: 'x:'}}\n", "not a tag"),
    ("services: {web: {image: 'x@sha256:12'}}\n", "64 hexadecimal"),
    ("services: {web: {image: [x]}}\n", "a single value"),
    ("services: {web: {image: x, imgae: y}}\n", "did you mean image"),
    (
        "services: {web: {image: x, replicas: 2}}\n",
        "it belongs under deploy",
    ),
    ("services: {web: {image: x, command: 'a \"b'}}\n", "not closed"),
    (
        "services: {web: {image: x, command: {a: b}}}\n",
        "expected a list",
    ),
    (
        "services: {web: {image: x, entrypoint: [[a]]}}\n",
        "a single value",
    ),
    ("services: {web: {image: x, environment: 5}}\n", "mapping"),
    (
        "services: {web: {image: x, environment: {A: [b]}}}\n",
        "a single value",
    ),
    (
        "services: {web: {image: x, environment: ['=x']}}\n",
        "invalid variable name",
    ),
    ("services: {web: {image: x, env_file: none.env}}\n", "cannot read"),
    (
        "services: {web: {image: x, env_file: /dev/zero}}\n",
        "it is a device",
    ),
    (
        "services: {web: {image: x, env_file: {required: false}}}\n",
        "expected a list",
    ),
    (
        "services: {web: {image: x, env_file: [{required: false}]}}\n",
        "expected path:",
    ),
    (
        "services: {web: {image: x, labels: [[a]]}}\n",
        "expected a string",
    ),
    ("services: {web: {image: x, tty: maybe}}\n", "not true or false"),
    ("services: {web: {image: x, user: {a: b}}}\n", "a single value"),
    (
        "services: {web: {image: x, stop_grace_period: 30}}\n",
        "is not a duration",
    ),
    (
        "services: {web: {image: x, stop_grace_period: 1d}}\n",
        "is not a duration",
    ),
    (
        "services: {web: {image: x, stop_signal: 'kill it'}}\n",
        "not a signal",
    ),
    ("services: {web: {image: x, shm_size: much}}\n", "is not a size"),
    (
        "services: {web: {image: x, platform: windows/amd64}}\n",
        "unsupported platform",
    ),
    (
        "services: {web: {image: x, pull_policy: sometimes}}\n",
        "not a pull policy",
    ),
    (
        "services: {web: {image: x, healthcheck: {test: [curl]}}}\n",
        "must begin with NONE, CMD",
    ),
    (
        "services: {web: {image: x, healthcheck: {test: a, interval: soon}}}\n",
        "is not a duration",
    ),
    (
        "services: {web: {image: x, ulimits: {nofile: {soft: 9, hard: 1}}}}\n",
        "above the hard",
    ),
    ("services: {web: {image: x, extra_hosts: [db]}}\n", "name:address"),
    (
        "services: {web: {image: x, extra_hosts: ['db:nowhere']}}\n",
        "not an address",
    ),
    ("services: {web: {image: x, dns: nowhere}}\n", "not an address"),
    ("services: {web: {image: x, extends: web}}\n", "extends itself"),
    (
        "services: {web: {image: x, extends: db}}\n",
        "service db not found",
    ),
    (
        "services: {web: {image: x, extends: {file: none.yaml, service: a}}}\n",
        "cannot read",
    ),
    // Ports, mounts, networks.
    ("services: {web: {image: x, ports: ['http']}}\n", "is not a port"),
    (
        "services: {web: {image: x, ports: ['99999:80']}}\n",
        "is not a port",
    ),
    (
        "services: {web: {image: x, ports: ['1-3:1-2']}}\n",
        "cannot map a range of 3 ports to a range of 2",
    ),
    (
        "services: {web: {image: x, ports: ['80:80/icmp']}}\n",
        "is not a protocol",
    ),
    (
        "services: {web: {image: x, ports: [{published: 80}]}}\n",
        "expected target: and the port",
    ),
    (
        "services: {web: {image: x, ports: ['80:80', '80:81']}}\n",
        "already published by this service",
    ),
    (
        "services: {web: {image: x, volumes: ['data:/data']}}\n",
        "is not declared under volumes:",
    ),
    (
        "services: {web: {image: x, volumes: ['a:b:c:d']}}\n",
        "expected [source:]",
    ),
    (
        "services: {web: {image: x, volumes: ['/a:b']}}\n",
        "not an absolute path",
    ),
    (
        "services: {web: {image: x, volumes: [{type: cloud, target: /x}]}}\n",
        "not a type",
    ),
    (
        "services: {web: {image: x, volumes: [{type: bind, target: /x}]}}\n",
        "requires source:",
    ),
    (
        "services: {web: {image: x, tmpfs: ['/x:size=much']}}\n",
        "is not a size",
    ),
    (
        "services: {web: {image: x, networks: [front]}}\n",
        "is not declared under networks:",
    ),
    (
        "services: {web: {image: x, network_mode: 'service:db'}}\n",
        "expected host or none",
    ),
    (
        "services: {web: {image: x}}\nnetworks: {a: {driver: cloud}}\n",
        "is not a driver",
    ),
    (
        "services: {web: {image: x, networks: [a]}}\nnetworks: {a: {ipam: {config: [{subnet: here}]}}}\n",
        "is not a subnet",
    ),
    // Secrets and configs.
    (
        "services: {web: {image: x, secrets: [a]}}\n",
        "is not declared under secrets:",
    ),
    ("services: {web: {image: x}}\nsecrets: {a: }\n", "expected file:"),
    (
        "services: {web: {image: x}}\nsecrets: {a: {file: none}}\n",
        "cannot read",
    ),
    (
        "services: {web: {image: x}}\nsecrets: {a: {file: .}}\n",
        "it is a directory",
    ),
    (
        "services: {web: {image: x}}\nsecrets: {a: {environment: NONE}}\n",
        "is not set",
    ),
    (
        "services: {web: {image: x}}\nsecrets: {a: {content: x}}\n",
        "inline secret values are not allowed",
    ),
    (
        "services: {web: {image: x}}\nconfigs: {a: {content: x, environment: Y}}\n",
        "several sources",
    ),
    // The `deploy` section.
    ("services: {web: {image: x, deploy: []}}\n", "mapping"),
    (
        "services: {web: {image: x, deploy: {replicas: -1}}}\n",
        "non-negative integer",
    ),
    (
        "services: {web: {image: x, deploy: {replicas: three}}}\n",
        "non-negative integer",
    ),
    (
        "services: {web: {image: x, deploy: {mode: everywhere}}}\n",
        "is not a mode",
    ),
    (
        "services: {web: {image: x, deploy: {mode: global, replicas: 2}}}\n",
        "runs once on every node",
    ),
    (
        "services: {web: {image: x, deploy: {resources: {limits: {cpus: many}}}}}\n",
        "is not a number of CPUs",
    ),
    (
        "services: {web: {image: x, deploy: {resources: {limits: {memory: 12x}}}}}\n",
        "is not a size",
    ),
    (
        "services: {web: {image: x, deploy: {placement: {constraints: [node.role]}}}}\n",
        "has no operator",
    ),
    (
        "services: {web: {image: x, deploy: {placement: {constraints: ['node.rolle == x']}}}}\n",
        "unknown key \"node.rolle\"",
    ),
    (
        "services: {web: {image: x, deploy: {update_config: {order: both}}}}\n",
        "is not an order",
    ),
    (
        "services: {web: {image: x, deploy: {update_config: {failure_action: cry}}}}\n",
        "is not an action",
    ),
    (
        "services: {web: {image: x, deploy: {endpoint_mode: magic}}}\n",
        "is not an endpoint mode",
    ),
];
