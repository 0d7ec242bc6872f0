"""The figures of the README and the manual: ``make bench``. ``parts`` lists what is measured."""
