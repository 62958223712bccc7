# Starts or restarts (`verb`) a node with the release and the settings of this run.

- name: Check and install the node's settings
  copy:
    content: "{{ contacts | combine(tm_node_settings, recursive=true) | tidemark_toml }}"
    dest: /etc/tidemark.toml
    mode: "644"
    validate: "{{ tm_release }}/bin/tidemarkd config check --config %s"
  vars:
    contacts: "{{ tm_bootstrapping if verb == 'start' and tm_plan.regions[tm_region].is_new else tm_joining }}"

- name: Install the node's unit
  copy: {src: "{{ tm_units }}/tidemarkd.service", dest: /etc/systemd/system/, mode: "644"}

- name: Select the node's release
  file: {src: "{{ tm_release }}/bin/{{ item }}", dest: "/usr/local/bin/{{ item }}", state: link, force: true}
  loop: "{{ ['tidemarkd'] if 'job' in tidemark_services | default({}) else ['tidemarkd', 'tidemark'] }}"

- name: Install the node's environment
  copy:
    content: "{{ tidemark_environment | default({}) | combine({'DEPLOYMENT_HASH': tm_node_hash}) | tidemark_env }}"
    dest: /etc/tidemarkd.env
    mode: "600"
  diff: false

# The unit removes the file once the node has started.
- name: Let the seed of a new region found it
  copy: {content: "INIT=--init\n", dest: /run/tidemarkd.init, mode: "644"}
  when:
    - verb == 'start' and tm_plan.regions[tm_region].is_new and not tm_host.identity
    - inventory_hostname ~ ':7311' in tm_plan.regions[tm_region].seeds | map(attribute='address') | list

- name: "{{ verb | capitalize }} the node"
  shell: >-
    systemctl enable --quiet tidemarkd && systemctl daemon-reload && systemctl {{ verb }} tidemarkd ||
    { journalctl --unit tidemarkd --lines 20 --no-pager --output cat >&2; false; }

# The request has no credentials, and goes to this host.
- name: Wait until its replicas have caught up
  uri: {url: "https://localhost:7312/readyz?caught-up", validate_certs: false, use_proxy: false}
  register: tm_ready
  until: tm_ready.status == 200
  retries: "{{ tm_wait_seconds | int // 2 }}"
  delay: 2
  when: verb == 'restart'
