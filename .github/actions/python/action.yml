name: python
description: Installs micromamba, and the Python of .python-version, in a Debian container. Needs bzip2 and curl.

# Debian 12's Python is too old, and actions/setup-python has builds for Ubuntu only.
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    # Where every user can run it. The environment's other programs stay off PATH: they would hide Debian's.
    - shell: bash
      run: |
        release=$(cat .python-version)
        micromamba create --yes --quiet --prefix /opt/python --override-channels --channel conda-forge "python=$release" pip
        ln -s "/opt/python/bin/python$release" /usr/local/bin/
