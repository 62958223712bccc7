- name: Create the node's user
  user: {name: tidemark, system: true, home: /var/lib/tidemark, create_home: false, shell: /usr/sbin/nologin}
  when: "'/etc/tidemark/ca.crt' not in tm_host.files"

- name: Create /etc/tidemark
  file: {path: /etc/tidemark, state: directory, mode: "755"}
  when: "'/etc/tidemark/ca.crt' not in tm_host.files"

# A running node reloads them. That comes before any restart, because an expiring certificate fails the health check.
- name: Install the node's certificates
  copy:
    src: "{{ item.src }}"
    dest: "{{ item.dest }}"
    group: tidemark
    mode: "{{ '640' if item.dest.endswith('.key') else '644' }}"
  loop: "{{ files | tidemark_outdated('/etc/tidemark', tm_host.files) if tm_region else [] }}"
  loop_control: {label: "{{ item.dest }}"}
  diff: false
  vars:
    files:
      ca.crt: "{{ tm_credentials }}/ca.crt"
      node.crt: "{{ tm_credentials }}/node-{{ inventory_hostname }}.crt"
      node.key: "{{ tm_credentials }}/node-{{ inventory_hostname }}.key"
