# Values that the playbook derives. An inventory sets the variables that start with tidemark_.

ansible_pipelining: true
ansible_python_interpreter: "{{ tidemark_python | default('/usr/bin/python3') }}"

# The playbook installs the release that it came with.
tm_unpacked: "{{ (playbook_dir ~ '/../../../../../..') | realpath }}"
tm_credentials: "{{ tidemark_credentials | default(inventory_dir ~ '/credentials') }}"
tm_wait_seconds: "{{ tidemark_wait_seconds | default(600) }}"
tm_region: "{{ tidemark_regions | intersect(group_names) | first | default('') }}"

# The path, for a host, of the release that `tm_plan` describes.
tm_release: "/opt/tidemark/{{ tm_plan.release }}"

tm_units: "{{ tm_unpacked }}/share/doc/tidemark/server/deploy/systemd"
tm_node_settings: >-
  {{ {
    'node': {'zone': tidemark_zone | string, 'data_dir': '/var/lib/tidemark'},
    'region': {'id': tidemark_regions[tm_region]},
    'listen': {'grpc': '0.0.0.0:7311', 'admin': '0.0.0.0:7312', 'advertise': inventory_hostname ~ ':7311'},
    'tls': {'ca': '/etc/tidemark/ca.crt', 'cert': '/etc/tidemark/node.crt', 'key': '/etc/tidemark/node.key'},
  } | combine(tidemark_settings | default({}), recursive=true) }}
# A node that has `join` never bootstraps a region, even if its disk is empty.
tm_joining: "{{ {'node': {'join': tm_plan.regions[tm_region].addresses}} }}"
tm_bootstrapping: "{{ {'seeds': tm_plan.regions[tm_region].seeds} }}"
# What a node reads only when it starts. The process has this hash in its environment, so an interrupted run cannot
# hide that a restart is due. The addresses of the others are left out: a new node restarts nobody.
tm_node_hash: >-
  {{ [tm_plan.release, tm_node_settings, tidemark_environment | default({})] | tidemark_hash }}
