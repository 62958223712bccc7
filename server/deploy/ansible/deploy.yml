# Installs, changes or upgrades a cluster: ansible-playbook -i inventory.yml deploy.yml
# docs/operations/deploy.md is the guide.

- name: Check the inventory and the hosts, and install files
  hosts: all
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Inspect the host
      tidemark_host:
      register: tm_host
    - name: Check that it is safe to go on, and issue the certificates that are missing or expire soon
      tidemark: {step: plan}
      run_once: true
      register: tm_plan
    - import_tasks: tasks/release.yml
    - import_tasks: tasks/node-files.yml
      when: tm_region != ''
    - name: Find the nodes
      group_by: {key: "tm_{{ 'nodes' if tm_region else 'others' }}"}
      changed_when: false

# Starting a node takes nothing away, so it needs no healthy region. This also repairs an upgrade that has failed.
- name: Start the nodes that are not running
  hosts: "{{ groups.tm_nodes | default('!all') }}"
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - import_tasks: tasks/node-start.yml
      vars: {verb: start}
      when: "'tidemarkd.service' not in tm_host.running"
    - name: Wait until the new regions have formed
      tidemark: {step: form}
      run_once: true
    - name: Inspect the host again
      tidemark_host:
      register: tm_host
    - name: Find the nodes that run another release or other settings
      group_by:
        key: "tm_{{ 'current' if tm_host.running.get('tidemarkd.service') == tm_node_hash else 'outdated' }}"
      changed_when: false
    - name: Make sure that the node never bootstraps a region again
      copy:
        content: "{{ tm_joining | combine(tm_node_settings, recursive=true) | tidemark_toml }}"
        dest: /etc/tidemark.toml
        mode: "644"
      when: "'tm_current' in group_names"

# The last host goes first, because the first region owns the tables unless they were switched over.
- name: Restart the outdated nodes, one at a time
  hosts: "{{ groups.all | select('in', groups.tm_outdated | default([])) | list | reverse | list or '!all' }}"
  gather_facts: false
  become: true
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Wait until the region can spare a node
      tidemark: {step: health}
    - import_tasks: tasks/node-start.yml
      vars: {verb: restart}
    - name: Wait until the region is healthy again
      tidemark: {step: health}

- name: Connect the regions
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check the regions, finalize if asked to, and create the missing peers, grants, tables and tokens
      tidemark: {step: connect}
      run_once: true
      register: tm_connected

- name: Set up the services, one host at a time
  hosts: all
  gather_facts: false
  become: true
  serial: 1
  any_errors_fatal: true
  tasks:
    - include_tasks: tasks/service.yml
      loop: "{{ tidemark_services | default({}) | list }}"
      loop_control: {loop_var: service_name}
      vars:
        service: "{{ tm_plan.services[inventory_hostname][service_name] }}"
      when: tm_connected.complete

# This comes last, so that a table that was altered by hand keeps no credential from being renewed.
- name: Compare the tables with the inventory
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check that each table has the settings in tidemark_tables
      tidemark: {step: compare}
      run_once: true
      when: tm_connected.complete
