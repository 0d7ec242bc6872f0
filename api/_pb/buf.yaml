# tests/upgrade/test_protos.py runs buf, and exempts the names of the last release from its lint.
version: v2
lint:
  use:
    - STANDARD
  except:
    # The paths of the files are released.
    - DIRECTORY_SAME_PACKAGE
    - PACKAGE_DIRECTORY_MATCH
breaking:
  use:
    - FILE
