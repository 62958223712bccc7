# Each release gets its own directory, so nothing that runs is replaced before its turn.
- when: tm_plan.release not in tm_host.releases
  block:
    - name: Upload the archive
      copy: {src: "{{ tm_unpacked }}.tar.gz", dest: /opt/tidemark/, mode: "644", directory_mode: "755"}
    - name: Unpack and verify it
      shell: |
        set -eu
        rm -rf partial
        mkdir -m 755 partial
        tar --extract --file {{ archive }} --strip-components=1 --no-same-owner --directory partial
        cd partial
        echo '{{ tm_plan.checksum }}  share/doc/tidemark/SHA256SUMS' | sha256sum --check --quiet
        sha256sum --check --quiet share/doc/tidemark/SHA256SUMS
        bin/tidemarkd --version
        cd ..
        sync --file-system partial
        mv --no-target-directory partial {{ tm_release | quote }}
        rm {{ archive }}
      args: {chdir: /opt/tidemark}
      vars:
        archive: "{{ (tm_unpacked | basename ~ '.tar.gz') | quote }}"
